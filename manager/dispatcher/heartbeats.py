"""Takes the workers' heartbeats and the measurements in them, and runs the failure detector (liveness/presence.py)."""

import asyncio
import math
from collections.abc import Callable

import structlog

from flota.manager.clocks.clock import Clock
from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.dispatcher.liveness.heartbeat_pause import HeartbeatPause
from flota.manager.dispatcher.liveness.presence import Presence
from flota.manager.dispatcher.liveness.round_trips import RoundTrips
from flota.manager.dispatcher.node_writer import NodeWriter, StatusChange
from flota.manager.dispatcher.sanitizing import bound
from flota.manager.dispatcher.session import Session
from flota.manager.store import Store
from flota.manager.store.memory_usage import MemoryUsage
from flota.rpc.errors import FailedPrecondition
from flota.specs.task_states import is_replica
from flota.v1.images_pb2 import HeldImages
from flota.v1.objects_pb2 import NodeDescription, NodeUsage
from flota.v1.types_pb2 import NodeState

_log = structlog.get_logger("dispatcher")
# The heartbeat period in seconds, if the cluster's spec has none.
DEFAULT_PERIOD = 1.0
# The longest time in seconds between checks of the heartbeat deadlines. A deadline may become earlier during a sleep.
_POLL_INTERVAL = 0.25
# The event loop iterations that gRPC needs to accept a call (grpc/_cython/_cygrpc/aio/server.pyx.pxi).
_ROUNDS = 5
# A timer that is late by more than these seconds shows that the process was stalled, not merely busy.
_STALL_THRESHOLD = 0.1
# A session's first heartbeats are slow on a LAN too, as the worker applies its assignments meanwhile.
_FIRST_HEARTBEATS = 3


class Heartbeats:
    """The heartbeats of one term."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        presence: Presence,
        nodes: NodeWriter,
        round_trips: RoundTrips,
        holders: ImageHolders,
        own_node_id: str,
    ) -> None:
        self._store, self._clock, self._presence, self._nodes = store, clock, presence, nodes
        self.round_trips, self._holders, self._own_node_id = round_trips, holders, own_node_id
        self._time = asyncio.get_running_loop().time
        self._pause = HeartbeatPause()
        # When `watch` should run next.
        self._poll_at = math.inf
        # As of the last poll; None before the first.
        self.absent_nodes: list[str] | None = None
        # Each node's resource usage, from its last heartbeat.
        self.usage: dict[str, NodeUsage] = {}
        store.memory_usage = MemoryUsage()

    def read_period(self) -> None:
        """Take the heartbeat period from the cluster's spec."""
        cluster = self._store.cluster
        period = 0.0
        if cluster is not None and cluster.spec.dispatcher.HasField("heartbeat_period"):
            period = cluster.spec.dispatcher.heartbeat_period.ToTimedelta().total_seconds()
        self._presence.asked_period = period or DEFAULT_PERIOD

    def record(
        self,
        node_id: str,
        session_id: str,
        description: NodeDescription | None = None,
        usage: NodeUsage | None = None,
        images: HeldImages | None = None,
        ask: Callable[[], None] | None = None,
    ) -> float:
        """Record a heartbeat, and return the seconds until the next one is due. Raises FailedPrecondition.

        `ask` asks the worker for a heartbeat. With it, the heartbeats of a swarm's only node are paused.
        """
        # A heartbeat that has waited for a stall to end is not late.
        self._discount_stall()
        period = self._presence.heartbeat(node_id, session_id, self._time())
        if ask is not None and node_id == self._own_node_id and len(self._store.nodes) == 1:
            self._presence.pause()
            self._pause.begin(ask)
        else:
            self.resume()
        if usage is not None:
            bound(usage)
            self._record_task_memory(node_id, usage)
            self.usage[node_id] = usage
            self._record_round_trip(self._presence.session(node_id, session_id), usage.round_trip_ms)
        if images is not None:
            bound(images)
            self._holders.put(node_id, images)
        if description is not None:
            self._nodes.want(node_id, StatusChange(NodeState.NODE_STATE_READY, "", description))
        return period

    def _record_round_trip(self, session: Session, milliseconds: int) -> None:
        self.round_trips.report(session.node_id, milliseconds)
        node = self._store.nodes.get(session.node_id)
        if node is None or session.heartbeats <= _FIRST_HEARTBEATS:
            return
        now = self._time()
        rough = self.round_trips.to_store(node, self._presence.delay.at(now), now)
        if rough is not None:
            self._nodes.want(node.id, StatusChange(NodeState.NODE_STATE_READY, "", round_trip_ms=rough))

    def _record_task_memory(self, node_id: str, usage: NodeUsage) -> None:
        """Move the measurements of the node's own tasks from `usage` to the scheduler's figures."""
        if not usage.HasField("task_memory"):
            return
        tasks = [
            (task.service_id, used)
            for task_id, used in usage.task_memory.used.items()
            if (task := self._store.tasks.get(task_id)) is not None
            and task.node_id == node_id
            and is_replica(task)
            and self._store.services.get(task.service_id) is not None
        ]
        self._store.memory_usage.report(node_id, usage.memory_total, usage.memory_available, tasks, self._clock.now())
        usage.ClearField("task_memory")

    def forget(self, node_id: str) -> None:
        """Forget what a removed node has reported."""
        self._holders.remove(node_id)
        self.usage.pop(node_id, None)
        self.round_trips.forget(node_id)

    def silent(self, node_id: str, seconds: float) -> None:
        """Record that a manager has received nothing on the node's connection for `seconds`."""
        self._presence.silent(node_id, seconds, self._time())

    @property
    def is_paused(self) -> bool:
        """Whether the swarm's only node need not send heartbeats."""
        return self._pause.is_on

    async def refresh_usage(self) -> None:
        """Make `usage` as recent as it is with regular heartbeats."""
        if self._pause.age > self._presence.period:
            self.resume()
        if len(self._store.nodes) == 1:
            await self._pause.until_answered()

    def resume(self) -> None:
        """End the pause of heartbeats, if there is one."""
        if self._pause.is_on:
            self._presence.resume(self._time())
            self._pause.end()

    async def watch(self, probe_late_nodes: Callable[[], None]) -> None:
        """Check the deadlines, and end the sessions that have expired. Runs until cancelled."""
        while True:
            if self._pause.is_on:
                self._poll_at, self.absent_nodes = math.inf, []
                try:
                    await self._pause.until_ended()
                except TimeoutError:
                    self.resume()
            self._poll_at = self._next_poll()
            await asyncio.sleep(max(0.0, self._poll_at - self._time()))
            self._discount_stall()
            if self._presence.missing:
                # All missing nodes may be queued to be accepted.
                self._presence.delay.record(await self._time_to_accept() * self._presence.missing, self._time())
            probe_late_nodes()
            self.absent_nodes = self._presence.absent(self._time())
            for session in self._presence.expire(self._time()):
                session.end(FailedPrecondition("the session expired: no heartbeats"))

    def _next_poll(self) -> float:
        regular, alarm = self._time() + min(self._presence.period / 2, _POLL_INTERVAL), self._presence.next_alarm()
        return regular if alarm is None else min(regular, alarm)

    def _discount_stall(self) -> None:
        """Postpone all deadlines by the time for which this process has just stood still, if it has."""
        now = self._time()
        if (late := now - self._poll_at) > _STALL_THRESHOLD:
            if late > self._presence.period / 2:
                _log.warning("this process stood still: nodes get more time", seconds=round(late, 2))
            self._presence.postpone(late, now)
            self._poll_at = now

    async def _time_to_accept(self) -> float:
        """Measure the seconds that the event loop needs to accept one call. gRPC accepts calls one at a time."""
        began = self._time()
        for _ in range(_ROUNDS):
            await asyncio.sleep(0)
        return self._time() - began
