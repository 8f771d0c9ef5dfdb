"""Trial networks: temporary networks, one of each kind, that all nodes join for the duration of a check.

They use the same overlay code as real networks, with an empty namespace in place of a task. They are internal, so their
subnets cannot collide with others, and they are never stored.
"""

import asyncio
import copy
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Protocol

from flota.base.background import to_the_end
from flota.base.files.descriptors import Closing
from flota.overlay.addresses import task_namespace
from flota.overlay.errors import OverlayError
from flota.overlay.kernel import namespaces
from flota.overlay.kernel.netlink import RouteSocket
from flota.overlay.kernel.threads import open_home
from flota.overlay.probing import packets as probes
from flota.v1.checks_pb2 import CheckedTrial, HeldTrial, HoldTrialRequest
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer
from flota.v1.objects_pb2 import Task

# Probe attempts of 1.2 s each. An encrypted network needs more: the first WireGuard handshake may arrive before the
# peer listens, and is retried only after 5.3 s.
_ROUNDS, _ENCRYPTED_ROUNDS = 3, 6
_SMALL = 64


class Overlay(Protocol):
    """The methods of overlay.Network that trial networks use."""

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None: ...
    async def attach(self, task: Task) -> object: ...
    async def detach(self, task_id: str) -> None: ...
    async def discard(self, network_ids: Collection[str]) -> None: ...
    async def settled(self) -> None: ...


@asynccontextmanager
async def on_trial_networks(
    overlay: Overlay, request: HoldTrialRequest, node_id: str, run_directory: Path
) -> AsyncIterator[list[HeldTrial]]:
    """Join the trial networks during the block. Yields each network's MTU, or the error from joining it."""
    changes = [AssignmentChange(network=one) for one in request.networks]
    changes += [AssignmentChange(peer=one) for one in request.peers]
    async with AsyncExitStack() as stack:
        # Discard them at once. Unused networks normally stay for a minute, and would occupy WireGuard's ports, which
        # other software on the machine may need.
        stack.push_async_callback(lambda: to_the_end(overlay.discard([one.id for one in request.networks])))
        overlay.apply(changes, complete=False)
        stack.callback(overlay.apply, [_removal(change) for change in changes], complete=False)
        own = [peer for peer in request.peers if peer.node_id == node_id]
        for peer in own:
            stack.push_async_callback(_detach, overlay, peer.network_id)
        held = [await _attach(overlay, peer, run_directory) for peer in own]
        # A busy node may always have network changes pending. Continuing is safe, because probes are retried.
        with suppress(TimeoutError):
            await asyncio.wait_for(overlay.settled(), 1.0)
        yield held


async def _attach(overlay: Overlay, peer: NetworkPeer, run_directory: Path) -> HeldTrial:
    """Attach a placeholder task, which has the ID of its trial network, and return the MTU or the error."""
    task = Task(id=peer.network_id)
    task.networks.add(network_id=peer.network_id, addresses=peer.addresses)
    try:
        await overlay.attach(task)
        mtu = await asyncio.to_thread(_mtu, task_namespace(run_directory, task.id))
    except (OverlayError, OSError) as error:
        return HeldTrial(network_id=peer.network_id, error=str(error))
    return HeldTrial(network_id=peer.network_id, mtu=mtu)


async def _detach(overlay: Overlay, task_id: str) -> None:
    await to_the_end(overlay.detach(task_id))


def _removal(change: AssignmentChange) -> AssignmentChange:
    removal = copy.deepcopy(change)
    removal.action = AssignmentChange.ACTION_REMOVE
    return removal


def _mtu(namespace: Path) -> int:
    with inside(namespace), RouteSocket() as routes:
        index = routes.link("eth0") or 0
        return routes.mtu_of_address(routes.addresses(index)[0]) or 0


@contextmanager
def inside(namespace: Path) -> Iterator[None]:
    """Move the calling thread into a network namespace for the duration of the block. Raises OSError."""
    with Closing(open_home()) as home, namespaces.entered(namespace, home):
        yield


def try_path(asked: CheckedTrial, run_directory: Path, distance: float = 0.0) -> CheckedTrial:
    """Send packets of `asked.mtu` bytes over a trial network, and smaller ones if those are lost. Blocking."""
    found = copy.deepcopy(asked)
    try:
        with inside(task_namespace(run_directory, asked.network_id)):
            rounds = _ENCRYPTED_ROUNDS if asked.encrypted else _ROUNDS
            if probes.round_trip(asked.address, _SMALL, distance, rounds) is not None:
                found.passes = probes.largest(asked.address, asked.mtu, distance)
    except OSError as error:
        found.error = str(error)
    return found
