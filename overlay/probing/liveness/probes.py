"""Probes tasks with ICMP echo requests (RFC 792), on the same path that connections take.

The task's kernel answers, so probes work during a daemon restart and with older releases, and need no open port between
nodes. A stopped task has no namespace that could answer. A running task that is not ready is muted: it drops these
probes, but no other packets.
"""

import asyncio
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import structlog

from flota.overlay.addresses import task_namespace
from flota.overlay.desired.node_state import DesiredState
from flota.overlay.errors import OverlayError
from flota.overlay.firewall.rules import remove_table
from flota.overlay.kernel import libnftables
from flota.overlay.kernel.threads import NamespaceThreads
from flota.overlay.probing.echo import ICMP_HEADER_SIZE, Echo, EchoBatch
from flota.overlay.reconciliation.ingress_namespace import Ingress
from flota.v1.network_options import HOST
from flota.v1.network_policy import has_net_admin

_log = structlog.get_logger("overlay")

# Seconds to wait for an answer.
TIMEOUT = 0.5
# The payload prefix that distinguishes probes from a user's ping. The ICMP identifier cannot, as NAT may change it.
_MARK = b"flot"
_TABLE = "flota-unready"
_MUTE = f"""{remove_table(_TABLE)}
table inet {_TABLE} {{
    chain input {{
        type filter hook input priority filter; policy accept;
        icmp type echo-request @th,{8 * ICMP_HEADER_SIZE},32 0x{_MARK.hex()} drop
    }}
}}
"""


class Probes:
    """Sends liveness probes, and makes unready local tasks drop them. Owned by one Network.

    Call `mute` after changing `unready`.
    """

    def __init__(self, run_directory: Path, wanted: DesiredState, ingress: Ingress, threads: NamespaceThreads) -> None:
        self.unready: set[str] = set()
        self._run_directory = run_directory
        self._wanted = wanted
        self._ingress = ingress
        self._threads = threads
        self._muted: set[str] = set()
        self._lock = asyncio.Lock()

    async def answering(self, network_id: str, addresses: Iterable[str]) -> set[str]:
        """The IPv4 addresses on a network that answer within TIMEOUT. Raises OverlayError, OSError."""
        return await self._echo(_MARK, network_id, addresses)

    async def reachable(self, network_id: str, addresses: Iterable[str]) -> set[str]:
        """Like `answering`, but muted tasks answer too. The network HOST has the addresses of nodes."""
        return await self._echo(b"", network_id, addresses)

    async def _echo(self, mark: bytes, network_id: str, addresses: Iterable[str]) -> set[str]:
        echoes = [Echo(address) for address in addresses]
        namespace = None if network_id == HOST else await self._source(network_id)
        with closing(EchoBatch(mark, echoes)) as batch:
            await self._threads.quickly_inside(namespace, batch.send)
            await asyncio.sleep(TIMEOUT)
            return {echoes[position].address for position in batch.answered()}

    async def any_answers(self, task_ids: Iterable[str]) -> bool:
        """Whether any of these tasks answers, on a network that it shares with this node."""
        model = self._wanted.model
        addresses: dict[str, list[str]] = {}
        for task_id in task_ids:
            for network_id in model.networks:
                peer = model.by_id(network_id)[0].get(task_id)
                if peer is not None and peer.addresses and ":" not in peer.addresses[0]:
                    addresses.setdefault(network_id, []).append(peer.addresses[0].partition("/")[0])

        async def probe(network_id: str) -> bool:
            try:
                return bool(await self.answering(network_id, addresses[network_id]))
            except (OverlayError, OSError):
                return False

        return any(await asyncio.gather(*map(probe, addresses)))

    async def _source(self, network_id: str) -> Path:
        """The namespace from which connections on a network start."""
        if network_id in self._wanted.ingress():
            if (ingress := await self._ingress.namespace()) is not None:
                return ingress.namespace
        # Use a task's namespace. The network's own has the same address on every node, so replies would not return.
        elif tasks := self._wanted.tasks_on(network_id):
            # A task's own firewall, such as a VPN client's, would make living tasks look lost.
            source = next((task for task in tasks if not has_net_admin(task.spec.container)), tasks[0])
            return task_namespace(self._run_directory, source.id)
        raise OverlayError(f"network {network_id} is not on this node")

    async def mute(self) -> None:
        """Make exactly the attached tasks in `unready` drop probes."""
        attached = self._wanted.tasks
        async with self._lock:
            for task_id in self._muted ^ {one for one in self.unready if one in attached}:
                rules = remove_table(_TABLE) if task_id in self._muted else _MUTE
                try:
                    await self._load(task_id, rules)
                    self._muted ^= {task_id}
                except (OverlayError, OSError) as error:
                    _log.info("cannot change whether a task answers probes", task=task_id, reason=str(error))
                if task_id not in attached:
                    self.forget(task_id)

    def forget(self, task_id: str) -> None:
        """Forget a task whose namespace, including its rules, is being removed."""
        self._muted.discard(task_id)

    async def _load(self, task_id: str, rules: str) -> None:
        await self._threads.inside(task_namespace(self._run_directory, task_id), lambda: libnftables.load(rules))
