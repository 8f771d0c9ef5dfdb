"""Writes what presence finds into nodes: their state, their address, what they tell about their machine.

Level-triggered: for each node the newest wish is kept until the store has it, many nodes go into one transaction, and
what is as it should be is not written. So a burst of registrations after a change of leader costs a few transactions,
and a session that begins and ends quickly never leaves the older state behind.
"""

import asyncio
import math
from collections import defaultdict
from dataclasses import dataclass, replace
from typing import TypeAlias

import structlog

from flota.manager.availability import is_lost_again
from flota.manager.clock import Clock, timestamp
from flota.manager.dispatcher import sanitizing
from flota.manager.dispatcher.identity.clones import note_machine
from flota.manager.dispatcher.liveness.presence import Loss
from flota.manager.dispatcher.metrics import TRANSITIONS
from flota.manager.store import MAX_CHANGES_PER_TRANSACTION, Store, StoreError, Transaction, TransactionTooLarge
from flota.manager.watch_loop import RETRY_DELAY
from flota.rpc.errors import FlotaError
from flota.v1.objects_pb2 import Node, NodeDescription, NodeStatus
from flota.v1.types_pb2 import NodeAvailability, NodeState

_log = structlog.get_logger("dispatcher")
# Seconds between two transactions: a thousand workers that come back at once are some tens of them.
_GAP = 0.01
# Of descriptions in one transaction; the store takes 1.5 MB, and nodes have labels besides.
_MOST_BYTES = 600_000
State: TypeAlias = "NodeState.ValueType"


@dataclass(frozen=True, slots=True)
class Wish:
    """What a node shall be. Description and address are None while nothing new is known."""

    state: State
    reason: str
    description: NodeDescription | None = None
    address: str | None = None
    # Wall seconds, as in NodeStatus.
    silent_since: float | None = None
    replace_after: float | None = None
    back_by: float | None = None
    # Whether it is DOWN by a fault of its own.
    is_loss: bool = False

    @classmethod
    def of(cls, state: State, reason: str, loss: Loss | None, offset: float) -> "Wish":
        """For a change that presence found; `offset` turns its times into wall seconds."""
        if loss is None:
            return cls(state, reason)
        replace_after = loss.replace_after + offset if math.isfinite(loss.replace_after) else None
        since = loss.silent_since + offset
        return cls(state, reason, silent_since=since, replace_after=replace_after, is_loss=loss.counts)


class NodeWriter:
    """`run` it while this manager leads."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._wishes: dict[str, Wish] = {}
        self._waiters: defaultdict[str, list[asyncio.Future[None]]] = defaultdict(list)
        self._wake = asyncio.Event()

    def want(self, node_id: str, wish: Wish) -> None:
        """Replaces what was wanted of the node before."""
        if wish.description is not None:
            wish = replace(wish, description=sanitizing.described(wish.description))
        self._wishes[node_id] = wish
        self._wake.set()

    async def written(self, node_id: str) -> None:
        """Wait until the store has what is wanted of the node now. Raises what `end` is given."""
        if node_id in self._wishes:
            waiter = asyncio.get_running_loop().create_future()
            self._waiters[node_id].append(waiter)
            await waiter

    def end(self, error: FlotaError) -> None:
        """Nothing will be written any more."""
        for waiters in self._waiters.values():
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_exception(error)
        self._waiters.clear()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._wishes:
                pause = _GAP if await self._write() else RETRY_DELAY
                await asyncio.sleep(pause)

    async def _write(self) -> bool:
        """Commit some of what is wanted; False when consensus cannot take it at the moment."""
        some = self._take()

        def change(tx: Transaction) -> list[str]:
            owners = sanitizing.Owners(self._store.nodes)
            return [name for node_id, wish in some.items() if (name := self._apply(tx, node_id, wish, owners))]

        try:
            moved = await self._store.update(change)
        except TransactionTooLarge as error:
            # Whatever it is, the states of nodes matter more than what they tell of themselves.
            _log.warning("the descriptions of nodes are not kept", reason=str(error), nodes=sorted(some))
            for node_id, wish in some.items():
                if self._wishes.get(node_id) is wish:
                    self._wishes[node_id] = replace(wish, description=None)
            return any(wish.description is not None for wish in some.values())
        except (StoreError, FlotaError) as error:
            _log.warning("cannot commit the state of nodes", reason=str(error), nodes=len(some))
            return False
        for name in moved:
            TRANSITIONS.labels(name).inc()
        for node_id, wish in some.items():
            # Not if something newer is wanted by now.
            if self._wishes.get(node_id) is wish:
                del self._wishes[node_id]
                for waiter in self._waiters.pop(node_id, ()):
                    if not waiter.done():
                        waiter.set_result(None)
        return True

    def _take(self) -> dict[str, Wish]:
        """What goes into the next transaction."""
        some: dict[str, Wish] = {}
        size = 0
        for node_id, wish in self._wishes.items():
            size += wish.description.ByteSize() if wish.description is not None else 0
            if len(some) == MAX_CHANGES_PER_TRANSACTION or (some and size > _MOST_BYTES):
                break
            some[node_id] = wish
        return some

    def _apply(self, tx: Transaction, node_id: str, wish: Wish, owners: sanitizing.Owners) -> str:
        """Give the node what it lacks; says the new state's name if that changed."""
        stored = tx.nodes.get(node_id)
        if stored is None:
            return ""
        moves = stored.status.state != wish.state
        description = wish.description if wish.description != stored.description else None
        if description is not None:
            description = self._own(description, node_id, wish.address or stored.status.address, owners)
            description = description if description != stored.description else None
        elsewhere = wish.address is not None and stored.status.address != wish.address
        has_times = wish.replace_after is not None or wish.back_by is not None
        if not (moves or description is not None or elsewhere or has_times):
            return ""
        changed = Node()
        changed.CopyFrom(stored)
        if moves:
            _move(changed, wish, self._clock.now())
        if moves or has_times:
            _set_times(changed.status, wish)
        if description is not None:
            note_machine(changed, description, self._clock.now())
            changed.description.CopyFrom(description)
        if elsewhere:
            changed.status.address = wish.address or ""
        tx.update(changed)
        name = NodeState.Name(wish.state).removeprefix("NODE_STATE_").lower()
        if moves:
            _log.info("node", node_id=node_id, state=name, reason=wish.reason)
        return name if moves else ""

    def _own(self, told_of: NodeDescription, node_id: str, seen: str, owners: sanitizing.Owners) -> NodeDescription:
        """Without what belongs to other nodes."""
        description = NodeDescription()
        description.CopyFrom(told_of)
        for field in owners.settle(node_id, seen, description):
            _log.warning("a node claims what is another's", node_id=node_id, field=field)
        return description


def _move(node: Node, wish: Wish, now: float) -> None:
    status = node.status
    if NodeState.NODE_STATE_READY in (status.state, wish.state):
        drained = node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN
        status.drained_before = drained and wish.state != NodeState.NODE_STATE_READY
    if wish.is_loss:
        status.losses = status.losses + 1 if is_lost_again(node, now) else 1
        status.ClearField("returned_at")
    elif wish.state == NodeState.NODE_STATE_READY and status.losses and not status.HasField("returned_at"):
        status.returned_at.CopyFrom(timestamp(now))
    status.state = wish.state
    status.since.CopyFrom(timestamp(now))


def _set_times(status: NodeStatus, wish: Wish) -> None:
    status.message = wish.reason
    status.ClearField("silent_since")
    status.ClearField("replace_after")
    status.ClearField("back_by")
    if wish.silent_since is not None:
        status.silent_since.CopyFrom(timestamp(wish.silent_since))
    if wish.replace_after is not None:
        status.replace_after.CopyFrom(timestamp(wish.replace_after))
    if wish.back_by is not None:
        status.back_by.CopyFrom(timestamp(wish.back_by))
