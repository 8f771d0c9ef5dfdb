"""Streams the assignments (assignments.py) to the workers' outboxes.

A task's start or stop is held back until the nodes that it affects have confirmed it (networks/connection_draining.py).
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator

from flota.base.deadlines import MAX_DELAY, TOLERATED_PAUSE
from flota.manager.clocks.clock import Clock
from flota.manager.clocks.time_slicing import go_through
from flota.manager.dispatcher.assignments import Assignments, Key, Urgency
from flota.manager.dispatcher.liveness.presence import Presence
from flota.manager.dispatcher.loop_rate_limit import LoopShare
from flota.manager.dispatcher.networks import delayed_stops
from flota.manager.dispatcher.networks.connection_draining import ConnectionDraining
from flota.manager.dispatcher.outbox import Outbox, gap
from flota.manager.reports.availability import is_refused
from flota.manager.store import Store
from flota.rpc.errors import FlotaError
from flota.v1.dispatcher_pb2 import AssignmentsMessage
from flota.v1.types_pb2 import EndpointSpec, NodeState


class AssignmentStreams:
    """The streams of one term. The owner calls `load`, passes store events to `assignments`, and calls `end`."""

    def __init__(self, store: Store, clock: Clock, presence: Presence, catch_up: Callable[[], None]) -> None:
        """`catch_up` processes all pending store events."""
        self._store, self._clock, self._presence, self._catch_up = store, clock, presence, catch_up
        self._time = asyncio.get_running_loop().time
        self._outboxes: dict[str, Outbox] = {}
        self._withdrawals = ConnectionDraining(self._release_task, self._extra_draining_time)
        # New tasks that must not be sent to their nodes yet (Urgency.START).
        self._held_back: set[Key] = set()
        self._pace = LoopShare()
        # Limits how many complete assignment sets are built per event loop iteration. All workers request one from a
        # new leader at once, and each takes 1 ms or more.
        self._first_messages = LoopShare(turns=4)
        # Set once the store has been read, so that complete assignments can be sent.
        self._knows_all = asyncio.Event()
        self.assignments = Assignments(store, self._touch)

    @property
    def count(self) -> int:
        """The number of open streams."""
        return len(self._outboxes)

    async def load(self) -> None:
        """Read the stored objects in small steps, and then let the streams begin."""
        await go_through(self.assignments.begin())
        self._catch_up()
        await go_through(self._resume_draining())
        self._knows_all.set()

    def reset(self, error: FlotaError) -> None:
        """End all streams with `error`, and forget the assignments. New streams wait for the next `load`."""
        for session in self._presence.sessions():
            if session.outbox is not None:
                session.outbox.end(error)
        self._knows_all.clear()
        self.assignments = Assignments(self._store, self._touch)

    def end(self) -> None:
        """Release no more tasks, and wake the streams that wait for `load`, so that they get their sessions' error."""
        self._knows_all.set()
        self._withdrawals.end()

    async def record_delayed_stops(self) -> None:
        """Keep storing which tasks are still held, until cancelled."""
        await delayed_stops.record(self._store, self._clock, self._withdrawals)

    async def messages(self, node_id: str, session_id: str) -> AsyncIterator[AssignmentsMessage]:
        """Yield the node's assignment messages. Raises FailedPrecondition, and the error that the session ends with."""
        session = self._presence.session(node_id, session_id)
        while True:
            await self._knows_all.wait()
            await self._first_messages.turn()
            if self._knows_all.is_set():
                break
        if not session.is_open():
            return
        self._catch_up()
        outbox = Outbox(node_id, self.assignments, self._pace)
        session.attach(outbox)
        # Confirming this stream's first message also answers the requests that the previous stream left open.
        outbox.ask_at_first(self._withdrawals.returned(node_id))
        self._outboxes[node_id] = outbox
        try:
            async for message in outbox.messages():
                yield message
        finally:
            if self._outboxes.get(node_id) is outbox:
                del self._outboxes[node_id]
                self._withdrawals.left(node_id, returns=self._is_expected(node_id))
            if session.outbox is outbox:
                session.outbox = None

    def confirm(self, node_id: str, session_id: str, sequence: int, cached_task_ids: Iterable[str] = ()) -> None:
        """Record that the node has applied its assignments up to `sequence`. Raises FailedPrecondition."""
        self._presence.session(node_id, session_id)
        outbox = self._outboxes.get(node_id)
        if outbox is not None:
            confirmed = outbox.confirm(sequence)
            for task_id in self.assignments.draining.intersection(confirmed, cached_task_ids):
                self._withdrawals.await_dns_caches(task_id)
            self._withdrawals.confirmed(node_id, confirmed)

    def _resume_draining(self) -> Iterator[None]:
        """Hold the tasks that an earlier leader may not have withdrawn everywhere."""
        for task in self.assignments.stopping():
            if delayed_stops.may_delay(task, self._clock.now()):
                self._hold_task(task.id, starts=False)
            yield

    def _touch(self, nodes: Collection[str], keys: Iterable[Key], urgency: Urgency) -> None:
        if not self._outboxes and urgency is not Urgency.STOP:
            return
        if urgency in (Urgency.STOP, Urgency.START):
            for _, task_id in keys:
                self._hold_task(task_id, starts=urgency is Urgency.START)
            return
        outboxes = [outbox for node_id in nodes if (outbox := self._outboxes.get(node_id)) is not None]
        if outboxes:
            pause = gap(urgency, len(nodes))
            for key in keys:
                for outbox in outboxes if key not in self._held_back else ():
                    outbox.touch(key, pause)

    def _hold_task(self, task_id: str, *, starts: bool) -> None:
        """Delay a task's start or stop until the affected nodes have confirmed it (see Urgency)."""
        asked, absent = [], []
        if starts:
            self._held_back.add(("task", task_id))
        elif task_id not in self.assignments.draining:
            self.assignments.draining.add(task_id)
            task = self._store.tasks.get(task_id)
            if task is not None and task.endpoint.spec.mode == EndpointSpec.MODE_DNSRR:
                # Its service's name resolves to it, also on nodes that do not report their DNS answers.
                self._withdrawals.await_dns_caches(task_id)
        affected = (self.assignments.enforcers if starts else self.assignments.senders)(task_id)
        pause = gap(Urgency.START, 1) if starts else gap(Urgency.WITHDRAWN, len(affected))
        for node_id, keys in affected.items():
            outbox = self._outboxes.get(node_id)
            if outbox is not None:
                # A node confirms only what it is sent, so send also a peer that was withdrawn earlier.
                for key in keys:
                    outbox.touch(key, pause)
                outbox.ask(keys)
                asked.append(node_id)
            elif self._is_expected(node_id):
                absent.append(node_id)
        self._withdrawals.hold(task_id, asked, absent, starts=starts)

    def _extra_draining_time(self, task_id: str, node_id: str) -> float:
        """Return how much longer than usual a task's stop waits for the node to stop sending to it."""
        task = self._store.tasks.get(task_id)
        if task is None or ("task", task_id) in self._held_back or not self._is_expected(node_id):
            return 0.0
        if not delayed_stops.may_delay(task, self._clock.now()):
            return 0.0
        if not self.assignments.backends.is_served(task.service_id):
            # The other nodes hold their connections meanwhile, whereas a late node would lose its own.
            return TOLERATED_PAUSE if self.assignments.holds_connections(task.service_id) else 0.0
        now = self._time()
        if not self._presence.is_punctual(node_id, now):
            # The node returns, or is marked DOWN.
            return math.inf
        # A restarted worker has to apply all of its assignments.
        return math.inf if now < self._presence.restarted_at(node_id) + MAX_DELAY else TOLERATED_PAUSE

    def _is_expected(self, node_id: str) -> bool:
        """Whether a node without a session may be back soon."""
        node = self._store.nodes.get(node_id)
        return self._presence.state(node_id) != NodeState.NODE_STATE_DOWN and not (node and is_refused(node))

    def _release_task(self, task_id: str) -> None:
        self._held_back.discard(("task", task_id))
        self.assignments.draining.discard(task_id)
        task = self._store.tasks.get(task_id)
        if task is not None:
            self._touch((task.node_id,), (("task", task_id),), Urgency.OWN)
