"""Collects the nodes' load reports, autoscales services (autoscaling.py), and stores the request counts of canaries.

The orchestrator evaluates canaries by those counts.
"""

import asyncio
import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import structlog

from flota.manager.clocks.clock import Clock, seconds
from flota.manager.controllers import autoscaling
from flota.manager.loops.watch_loop import WatchLoop
from flota.manager.operations.updates.load import add_requests, set_scale
from flota.manager.reports.availability import LEADER_FOUND_WITHIN
from flota.manager.store import Event, Store, StoreError
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FlotaError, Unavailable
from flota.specs.rollout import canaries
from flota.specs.services.replicas import replicas_of
from flota.v1.load_pb2 import ReportLoadRequest, ReportLoadResponse
from flota.v1.load_pb2_grpc import LoadServicer
from flota.v1.objects_pb2 import Node, Service
from flota.v1.releases_pb2 import Gate, RequestCounts
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import NodeState

_log = structlog.get_logger("load")
# This loop polls every _POLL_INTERVAL seconds. Nodes report every _INTERVAL seconds. In a large cluster they report
# less often, at _INTERVAL_PER_NODE times the node count, so the leader gets at most 50 reports a second.
_POLL_INTERVAL, _INTERVAL, _INTERVAL_PER_NODE = 1.0, 2.0, 0.02
# The number of report intervals after which a report is stale.
_FRESH_FOR = 2.5
# Seconds for which a canary's request counts are batched. Each write can make a user's concurrent update conflict.
_GATHER = 10.0


@dataclass
class _Measured:
    """In-memory load measurements of one service."""

    # By node: the time of its last report, and its requests per second.
    rates: dict[str, tuple[float, float]] = field(default_factory=dict)
    recommendations: autoscaling.Recommendations = field(default_factory=autoscaling.Recommendations)
    # Request counts that are not stored yet, for the canary step that began at `counts.counted_since`.
    counts: Gate = field(default_factory=Gate)
    stored_at: float = 0.0


class LoadController(LoadServicer, WatchLoop):
    """The leader's load control loop, and the service that nodes report to."""

    name = "load"
    kinds = ("service",)

    def __init__(self, store: Store, clock: Clock) -> None:
        WatchLoop.__init__(self, store, clock)
        self._services: dict[str, _Measured] = {}
        # By task: the time of its last report, and its CPU usage.
        self._cpus: dict[str, tuple[float, float]] = {}
        # Node → the services in its last report.
        self._reported: dict[str, set[str]] = {}
        self._next_poll = 0.0
        # The time by which every reverse proxy has had the chance to report to this leader.
        self._all_reported_by = 0.0

    async def ReportLoad(self, request: ReportLoadRequest, context: Any) -> ReportLoadResponse:
        """Raises Unavailable."""
        if not self.catch_up():
            raise Unavailable("this manager does not lead: try again")
        self.take(current_caller().node_id, request)
        return ReportLoadResponse(interval=self._interval)

    def take(self, node_id: str, report: ReportLoadRequest) -> None:
        """Record a node's report. Samples for other nodes' tasks, and invalid numbers, are ignored."""
        now = self._clock.now()
        for task_id, cpus in report.cpus.items():
            task = self._store.tasks.get(task_id)
            if task is not None and task.node_id == node_id and 0 <= cpus < math.inf:
                self._cpus[task_id] = now, cpus
        # Drop the node's earlier rates. Each report lists every service that had requests on the node.
        for service_id in self._reported.pop(node_id, ()):
            if (earlier := self._services.get(service_id)) is not None:
                earlier.rates.pop(node_id, None)
        for one in report.requests if 0.01 < report.seconds < math.inf else ():
            known, service = self._services.get(one.service_id), self._store.services.get(one.service_id)
            if known is None or service is None:
                continue
            known.rates[node_id] = now, one.arrived / report.seconds
            self._reported.setdefault(node_id, set()).add(one.service_id)
            if _is_counting(service) and _is_sound(one.canary) and _is_sound(one.baseline):
                if known.counts.counted_since != service.gate.counted_since:
                    known.counts = Gate(counted_since=service.gate.counted_since)
                is_warm = _is_warm(service, now - report.seconds)
                canaries.add(known.counts.canary, one.canary, with_latency=is_warm)
                canaries.add(known.counts.baseline, one.baseline, with_latency=is_warm)

    @property
    def _interval(self) -> float:
        return max(_INTERVAL, len(self._store.nodes) * _INTERVAL_PER_NODE)

    def _begin(self) -> Iterator[None]:
        self._all_reported_by = self._clock.now() + LEADER_FOUND_WITHIN
        self._services.clear()
        self._cpus.clear()
        self._reported.clear()
        for service in self._store.services:
            self._take_service(service)
            yield

    def _on_events(self, events: Iterable[Event]) -> None:
        for event in events:
            if event.kind == StoreAction.KIND_REMOVE:
                self._services.pop(event.object.id, None)
            elif isinstance(event.object, Service):
                self._take_service(event.object)

    def _take_service(self, service: Service) -> None:
        if not service.spec.stopped and (service.spec.autoscale.max_replicas or _is_counting(service)):
            self._services.setdefault(service.id, _Measured())
        else:
            self._services.pop(service.id, None)

    def _wake_at(self) -> float | None:
        return self._next_poll if self._services else None

    def _is_due(self) -> bool:
        return bool(self._services) and not 0 < self._next_poll - self._clock.now() <= _POLL_INTERVAL

    async def _reconcile(self) -> float:
        self._next_poll = self._clock.now() + _POLL_INTERVAL
        fresh = self._clock.now() - _FRESH_FOR * self._interval
        self._cpus = {task_id: sample for task_id, sample in self._cpus.items() if sample[0] >= fresh}
        is_partial = self._clock.now() < self._all_reported_by or any(map(_may_hide_requests, self._store.nodes))
        for service_id, known in list(self._services.items()):
            known.rates = {node_id: rate for node_id, rate in known.rates.items() if rate[0] >= fresh}
            try:
                await self._store_requests(service_id, known)
                await self._scale(service_id, known, is_partial)
            except (FlotaError, StoreError) as error:
                _log.info("cannot store what follows from the load", service=service_id, reason=str(error))
            # Yield, because this event loop also sends heartbeats.
            await asyncio.sleep(0)
        return 0.0

    async def _store_requests(self, service_id: str, known: _Measured) -> None:
        service, now = self._store.services.get(service_id), self._clock.now()
        if service is None or not (known.counts.canary.requests or known.counts.baseline.requests):
            return
        if now - known.stored_at >= _GATHER or _matters_now(service, known.counts, now):
            counts, known.counts, known.stored_at = known.counts, Gate(), now
            await self._store.update(partial(add_requests, service_id=service_id, counts=counts))

    async def _scale(self, service_id: str, known: _Measured, is_partial: bool) -> None:
        service, now = self._store.services.get(service_id), self._clock.now()
        if service is None or not service.spec.autoscale.max_replicas:
            return
        tasks = self._store.tasks.by("service", service_id)
        load = autoscaling.Load(sum(rate for _, rate in known.rates.values()), is_partial, self._cpus_of)
        known.recommendations.add(
            autoscaling.recommendation(service, tasks, load, now), autoscaling.down_after(service)
        )
        decided = autoscaling.decide(service, tasks, known.recommendations, now)
        if decided is not None and decided != (replicas_of(service), service.scale.reason):
            await self._store.update(lambda tx: set_scale(tx, service, *decided, now))

    def _cpus_of(self, task_id: str) -> float | None:
        return self._cpus[task_id][1] if task_id in self._cpus else None


def _is_counting(service: Service) -> bool:
    return service.gate.percent > 0 and service.gate.HasField("counted_since")


def _is_warm(service: Service, at: float) -> bool:
    """Whether the warm-up period of the canary's current step is over at `at`."""
    steps = service.spec.canary.steps[service.gate.step :]
    return bool(steps) and at >= seconds(service.gate.counted_since) + canaries.warm_up(steps[0])


def _is_sound(counts: RequestCounts) -> bool:
    is_countable = counts.errors <= counts.requests < 1 << 32 and sum(counts.latencies.values()) < 1 << 32
    return is_countable and counts.of_unknown_distance < 1 << 32 and 0 <= counts.seconds < math.inf


def _matters_now(service: Service, counts: Gate, now: float) -> bool:
    """Whether these counts make the canary fail, or its step is about to be evaluated."""
    gate, config = Gate(canary=service.gate.canary, baseline=service.gate.baseline), service.spec.canary
    canaries.add(gate.canary, counts.canary)
    canaries.add(gate.baseline, counts.baseline)
    steps = config.steps[service.gate.step :]
    end = (service.gate.counted_since.ToNanoseconds() + steps[0].duration.ToNanoseconds()) / 1e9 if steps else 0.0
    return 0 <= end - now <= _GATHER or bool(canaries.fault_of(gate, config, at_end=False))


def _may_hide_requests(node: Node) -> bool:
    """Whether the node's reverse proxy may be serving requests that are not reported to the leader."""
    return node.status.state not in (NodeState.NODE_STATE_READY, NodeState.NODE_STATE_DOWN)
