"""Nodes with one hostname: a machine that has joined again takes the place of the node that it was.

Labels decide which tasks and secrets a node gets, and every machine chooses its own hostname. So a new node inherits
them only if the managers also see it at the former node's address. In all other cases the joiner and `doctor` name the
namesakes, and an operator decides (`flota node replace`).

The former node is removed as by `flota node rm`: the homes of its volumes go to the new one only if that has the
volumes (volumes/home_tracker.py).
"""

import asyncio
import copy
import ipaddress
from contextlib import suppress

import structlog

from flota.manager.ca.service import refusing
from flota.manager.clock import Clock, seconds
from flota.manager.store import ReadTables, Store, StoreError, Transaction
from flota.manager.watch_loop import RETRY_DELAY
from flota.rpc.errors import FlotaError
from flota.specs.sort_keys import creation_order
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeRole, NodeState, Peer

_log = structlog.get_logger("dispatcher")
# Seconds after its join in which a node may take another's place, and is told of its namesakes.
_NEW = 600.0
_MAX_TOLD = 5


def is_new(node: Node, now: float) -> bool:
    """Whether it has just joined. A date far in the future is from a clock that has been corrected since."""
    return abs(now - seconds(node.meta.created_at)) < _NEW


def namesakes(node: Node, tables: ReadTables) -> list[Node]:
    """The other nodes with its hostname."""
    return [other for other in tables.nodes.by("hostname", node.description.hostname) if other.id != node.id]


def was(node: Node, former: Node, now: float) -> bool:
    """Whether `node` is the machine of its namesake `former`, which is gone and is no manager."""
    joined, status = seconds(node.meta.created_at), former.status
    return (
        is_new(node, now)
        and node.status.state == NodeState.NODE_STATE_READY
        and status.state == NodeState.NODE_STATE_DOWN
        and NodeRole.NODE_ROLE_MANAGER not in (former.role, former.spec.desired_role)
        and seconds(status.silent_since if status.HasField("silent_since") else status.since) <= joined
        and node.status.address == status.address
        # Machines behind one router are seen at the same address.
        and node.description.data_path_address == former.description.data_path_address
        and _is_one_machine(status.address)
    )


def _is_one_machine(address: str) -> bool:
    with suppress(ValueError):
        return not ipaddress.ip_address(address).is_loopback
    return False


def _succession(hostname: str, tables: ReadTables, now: float) -> tuple[Node, Node] | None:
    """A node of this hostname, and the last node that it was."""
    same = sorted(tables.nodes.by("hostname", hostname), key=lambda one: creation_order(one.meta), reverse=True)
    if len(same) < 2 or same[0].replaced_node_id:
        return None
    return next(((same[0], former) for former in same[1:] if was(same[0], former, now)), None)


def take_place(tx: Transaction, hostname: str, now: float) -> None:
    """Replace a node of this hostname by the one that its machine is now, if there is such a pair."""
    pair, cluster = _succession(hostname, tx, now), next(iter(tx.clusters), None)
    if pair is None or cluster is None:
        return
    node, former = pair
    changed = copy.deepcopy(node)
    changed.replaced_node_id = former.id
    changed.spec.annotations.labels.update({**former.spec.annotations.labels, **node.spec.annotations.labels})
    changed.spec.reserved_for = node.spec.reserved_for or former.spec.reserved_for
    tx.update(changed)
    tx.update(refusing(cluster, former, now))
    tx.remove(former)
    _log.info("a machine that joined again takes its former place", node_id=node.id, former=former.id)


class Namesakes:
    """`run` it while this manager leads."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._now = clock.now
        self._due: set[str] = set()
        self._wake = asyncio.Event()

    async def welcome(self, node_id: str) -> list[Peer]:
        """Give a new node its former place, if it has one; returns the namesakes that remain."""
        node = self._store.nodes.get(node_id)
        if node is None or not is_new(node, self._now()):
            return []
        await self._settle(node.description.hostname)
        others = namesakes(node, self._store)[:_MAX_TOLD]
        return [Peer(node_id=other.id, address=other.status.address) for other in others]

    def went_down(self, node: Node) -> None:
        """Its machine may have joined again before that was noticed."""
        self._due.add(node.description.hostname)
        self._wake.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._due:
                if not await self._settle(self._due.pop()):
                    await asyncio.sleep(RETRY_DELAY)

    async def _settle(self, hostname: str) -> bool:
        """False when it has to be tried again."""
        try:
            if _succession(hostname, self._store, self._now()) is not None:
                await self._store.update(lambda tx: take_place(tx, hostname, self._now()))
        except (StoreError, FlotaError) as error:
            _log.warning("a node cannot take its former place yet", hostname=hostname, reason=str(error))
            self._due.add(hostname)
            self._wake.set()
            return False
        return True
