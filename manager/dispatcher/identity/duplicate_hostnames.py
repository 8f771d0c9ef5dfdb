"""Handles nodes with the same hostname: a machine that has rejoined replaces its former node.

Labels decide which tasks and secrets a node gets, and every machine chooses its own hostname. A new node therefore
inherits labels only if the managers also see it at the former node's address. Otherwise `swarm join` and `doctor`
report the duplicate hostname, and an operator decides (`flota node replace`).

The former node is removed as by `flota node rm`. The homes of its volumes move to the new node only if that node has
the volumes (tracking/home_tracker.py).
"""

import asyncio
import copy
import ipaddress
from contextlib import suppress

import structlog

from flota.manager.ca.service import refusing
from flota.manager.clocks.clock import Clock, seconds
from flota.manager.loops.watch_loop import RETRY_DELAY
from flota.manager.store import ReadTables, Store, StoreError, Transaction
from flota.rpc.errors import FlotaError
from flota.specs.sort_keys import creation_order
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeRole, NodeState, Peer

_log = structlog.get_logger("dispatcher")
# Seconds after joining during which a node may replace another, and is notified of duplicate hostnames.
_NEW = 600.0
_MAX_TOLD = 5


def is_new(node: Node, now: float) -> bool:
    """Whether the node has just joined. False if a wrong clock put its creation time far in the future."""
    return abs(now - seconds(node.meta.created_at)) < _NEW


def namesakes(node: Node, tables: ReadTables) -> list[Node]:
    """The other nodes that have the same hostname."""
    return [other for other in tables.nodes.by("hostname", node.description.hostname) if other.id != node.id]


def was(node: Node, former: Node, now: float) -> bool:
    """Whether `node` is the same machine as `former`, a worker with the same hostname that is down."""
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
    """Return the newest node with this hostname and the former node of the same machine, if there is such a pair."""
    same = sorted(tables.nodes.by("hostname", hostname), key=lambda one: creation_order(one.meta), reverse=True)
    if len(same) < 2 or same[0].replaced_node_id:
        return None
    return next(((same[0], former) for former in same[1:] if was(same[0], former, now)), None)


def take_place(tx: Transaction, hostname: str, now: float) -> None:
    """If a machine with this hostname has rejoined, replace its former node with its new one."""
    pair, cluster = _succession(hostname, tx, now), tx.cluster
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
    """Replaces the former nodes of rejoined machines. Call `run` while this manager leads."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._now = clock.now
        self._due: set[str] = set()
        self._wake = asyncio.Event()

    async def welcome(self, node_id: str) -> list[Peer]:
        """Let a new node replace its former node, if any. Return the remaining nodes with the same hostname."""
        node = self._store.nodes.get(node_id)
        if node is None or not is_new(node, self._now()):
            return []
        await self._settle(node.description.hostname)
        others = namesakes(node, self._store)[:_MAX_TOLD]
        return [Peer(node_id=other.id, address=other.status.address) for other in others]

    def went_down(self, node: Node) -> None:
        """Recheck the hostname of a node that went down, since its machine may already have rejoined."""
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
        """Replace a former node with this hostname, if any. Return False if that must be retried."""
        try:
            if _succession(hostname, self._store, self._now()) is not None:
                await self._store.update(lambda tx: take_place(tx, hostname, self._now()))
        except (StoreError, FlotaError) as error:
            _log.warning("a node cannot take its former place yet", hostname=hostname, reason=str(error))
            self._due.add(hostname)
            self._wake.set()
            return False
        return True
