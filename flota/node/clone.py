"""A machine that was booted from a copy of another node's disk: how the daemon notices it, and what it says.

The leader notices a second worker (manager/dispatcher/identity/clones.py). The clone of an only manager would be its
own leader, so a manager that is not at its stored address asks who answers there before it starts, and for some minutes
after. A clone takes no part until it leaves, or `swarm join` says that it is the node after all: it would get the node
whenever the original restarts.
"""

import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import grpc.aio

from flota.manager.raft.transport import who_answers
from flota.node import addresses
from flota.rpc.auth.identity import Identity
from flota.rpc.channels import node_channel
from flota.v1.dispatcher_pb2 import ReportCloneRequest
from flota.v1.dispatcher_pb2_grpc import DispatcherStub
from flota.v1.process_pb2 import NodeRecord

REMEDY = (
    "to make it a node of its own, change its hostname, restart flota, run flota swarm leave here (the original is "
    "not affected), and join; if the original is gone for good, flota swarm join MANAGER makes this machine that node"
)
# Seconds between two reports, and for one of them.
REPORT_EVERY = 3.0
_KERNEL_BOOT = Path("/proc/sys/kernel/random/boot_id")


def problem(reason: str) -> str:
    """What a clone answers to every command."""
    return f"this machine is a clone and takes no part in the swarm ({reason}): {REMEDY}"


def boot_id(path: Path) -> str:
    """The same for all daemons of this machine until it boots again; kept in `path`. Empty if that cannot be written.

    The kernel's id is not enough: machines that are containers share it.
    """
    kernel = ""
    with suppress(OSError):
        kernel = _KERNEL_BOOT.read_text().strip()
    with suppress(OSError, ValueError):
        booted, own = path.read_text().split(" ")
        if booted == kernel and own:
            return own
    own = secrets.token_hex(8)
    try:
        path.write_text(f"{kernel} {own}")
    except OSError:
        return ""
    return own


async def original_manager(identity: Identity | None, stored: NodeRecord) -> str:
    """Why this machine is the clone of a manager; empty if it is none, as far as can be seen.

    `stored` is the record before any change of address. No manager of this machine may answer at its address.
    """
    if identity is None or not identity.is_manager:
        return ""
    if await addresses.interface_with(stored.advertise_address, addresses.machine_interfaces):
        return ""
    there = await who_answers(node_channel(identity, stored.advertise_address))
    return _reason(identity, stored) if there is not None and there.node_id == identity.node_id else ""


async def returned_original(identity: Identity | None, former: NodeRecord, record: NodeRecord) -> str:
    """The same while this machine's manager runs: the original may have booted later than its clone."""
    if identity is None or not identity.is_manager or former.advertise_address == record.advertise_address:
        return ""
    there = await who_answers(node_channel(identity, former.advertise_address))
    # The former address may still lead to this machine, whose manager answers with the new one.
    if there is None or (there.node_id, there.address) != (identity.node_id, former.advertise_address):
        return ""
    return _reason(identity, former)


def _reason(identity: Identity, stored: NodeRecord) -> str:
    return (
        f"manager {identity.node_id} is running at {stored.advertise_address}, and this machine has a copy of its disk"
    )


async def report(identity: Identity, managers: Sequence[str]) -> None:
    """Tell a manager that this clone is still there, for `doctor`."""
    for address in managers:
        with suppress(grpc.aio.AioRpcError):
            async with node_channel(identity, address) as channel:
                await DispatcherStub(channel).ReportClone(ReportCloneRequest(), timeout=REPORT_EVERY)
            return
