"""How many replicas a service needs for its load (docs/reference/autoscaling.md). Pure; load.py collects the samples.

Each poll produces a `Recommendation`. The replica count rises to the lowest recommendation of the last UP_AFTER
seconds, so that a single sample changes nothing. It falls to the highest recommendation of the scale-down window
(DOWN_AFTER by default). Recommendations are kept only in memory, so a new leader does not scale down until it has
observed a whole window.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from flota.manager.clocks.clock import seconds
from flota.manager.operations.updates import update_status
from flota.specs.rollout.lifecycle import Phase, classify, ended_by_itself, is_unschedulable
from flota.specs.rollout.monitoring import ran_since
from flota.specs.services.replicas import cpu_base, replicas_of, within_bounds
from flota.specs.services.service_tasks import is_asleep
from flota.specs.task_states import is_replica, is_wanted
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import UpdateStatus

DOWN_AFTER = 300.0
# Seconds for which a higher recommendation must last before scaling up. Longer than the interval of load reports.
UP_AFTER = 2.5
# A service is not scaled while its load differs from the target by at most this fraction.
_TOLERANCE = 0.1
# Seconds after a task's start during which its CPU usage is ignored, because it does not reflect the load.
_WARM_UP = 10.0
# The minimum number of seconds between two scale-downs. Each removes at most half of the replicas.
_BETWEEN_STEPS_DOWN = 30.0
# The window restarts after a gap of this many seconds between polls, caused by a stall or a clock change.
_MAX_GAP = 10.0


@dataclass(frozen=True)
class Load:
    """The load that the nodes reported recently."""

    # Requests per second through all reverse proxies, and whether any proxy's report may be missing.
    requests: float
    is_partial: bool
    # Returns a task's CPU usage, or None if there is no sample.
    cpus: Callable[[str], float | None]


@dataclass(frozen=True)
class Recommendation:
    """The load needs at least `least` replicas, and up to `most` when missing samples are taken into account."""

    at: float
    least: int
    most: int
    why: str


def recommendation(service: Service, tasks: Iterable[Task], load: Load, now: float) -> Recommendation:
    """Return the highest replica counts that any of the service's targets requires."""
    target, replicas = service.spec.autoscale, replicas_of(service)
    needs: list[tuple[float, float, str]] = []
    if target.target_requests:
        need = load.requests / target.target_requests
        why = f"{load.requests:,.0f} requests a second, with a target of {target.target_requests:g} for each replica"
        needs.append((need, max(need, replicas) if load.is_partial else need, why))
    if target.target_cpu and (base := cpu_base(service.spec)):
        used = _cpus_by_slot(tasks, load, now)
        need = sum(used) / (base * target.target_cpu / 100)
        mean = 100 * sum(used) / base / len(used) if used else 0.0
        why = f"CPU use of {mean:.0f} %, with a target of {target.target_cpu:g} %"
        # A slot without a sample counts as idle for scaling up, and as at the target for scaling down.
        needs.append((need, need + max(0, replicas - len(used)), why))
    least, _, why = max(needs, default=(replicas, replicas, ""))
    most = max((one[1] for one in needs), default=replicas)
    if service.gate.percent and target.target_cpu:
        # Do not scale down while canaries take part of the load, which returns to the replicas when the canaries stop.
        most = max(most, replicas)
    return Recommendation(now, _whole(least, replicas), _whole(most, replicas), why)


def _cpus_by_slot(tasks: Iterable[Task], load: Load, now: float) -> Collection[float]:
    """Return the CPU use per slot. A slot with two tasks during an update counts once."""
    used: dict[int, float] = {}
    for task in tasks:
        counts = is_replica(task) and classify(task) is Phase.READY
        if counts and now - ran_since(task) >= _WARM_UP and (cpus := load.cpus(task.id)) is not None:
            used[task.slot] = max(cpus, used.get(task.slot, 0.0))
    return used.values()


def _whole(need: float, replicas: int) -> int:
    return replicas if abs(need - replicas) <= _TOLERANCE * replicas else math.ceil(need)


class Recommendations:
    """The recent recommendations of one service."""

    def __init__(self) -> None:
        self._all: deque[Recommendation] = deque()

    def add(self, new: Recommendation, window: float) -> None:
        """Record a recommendation for `window` seconds. One older entry is kept to show that the window is full."""
        if self._all and not 0 <= new.at - self._all[-1].at <= _MAX_GAP:
            self._all.clear()
        # Of a run of equal recommendations only the first and the last matter.
        if len(self._all) > 1 and all((one.least, one.most) == (new.least, new.most) for one in self._last_two()):
            self._all.pop()
        self._all.append(new)
        while len(self._all) > 1 and self._all[1].at <= new.at - window:
            self._all.popleft()

    def _last_two(self) -> tuple[Recommendation, Recommendation]:
        return self._all[-1], self._all[-2]

    def of_last(self, window: float) -> list[Recommendation]:
        """Return the recommendations of the last `window` seconds, newest first, or none if the history is shorter."""
        found = []
        for one in reversed(self._all):
            found.append(one)
            if one.at <= self._all[-1].at - window:
                return found
        return []


def down_after(service: Service) -> float:
    """Return the seconds for which the load must stay low before the service is scaled down."""
    target = service.spec.autoscale
    return max(UP_AFTER, target.down_after.ToNanoseconds() / 1e9 if target.HasField("down_after") else DOWN_AFTER)


def decide(
    service: Service, tasks: Collection[Task], recommendations: Recommendations, now: float
) -> tuple[int, str] | None:
    """Return a new replica count with its reason, or the current count with the reason for not scaling up.

    Return None to leave the status unchanged.
    """
    spec, replicas = service.spec, replicas_of(service)
    if is_asleep(service):
        return (least, "it sleeps") if (least := within_bounds(spec, 0)) < replicas else None
    if (recent := recommendations.of_last(UP_AFTER)) and (
        more := within_bounds(spec, min(w.least for w in recent))
    ) > replicas:
        obstacle = _against_growth(service, tasks)
        return (replicas, f"it does not grow while {obstacle}") if obstacle else (more, recent[0].why)
    window = down_after(service)
    changed = seconds(service.scale.changes[-1].at) if service.scale.changes else 0.0
    if (past := recommendations.of_last(window)) and now - changed >= min(window, _BETWEEN_STEPS_DOWN):
        fewer = within_bounds(spec, max(replicas // 2, *(one.most for one in past)))
        if fewer < replicas:
            return fewer, past[0].why
    return None


def _against_growth(service: Service, tasks: Collection[Task]) -> str:
    status = service.update_status
    began = seconds(status.started_at) if update_status.is_under_way(service) else math.inf
    crashed = any(is_replica(one) and ended_by_itself(one) and seconds(one.meta.created_at) >= began for one in tasks)
    # While an update waits for its release command or canary, new replicas run the old version, so scaling up is safe.
    is_failing = crashed or update_status.has_failed(service) or status.state == UpdateStatus.STATE_ROLLBACK_STARTED
    if is_failing and not service.gate.stage:
        return "its update fails"
    waits = any(is_replica(task) and is_wanted(task) and is_unschedulable(task) and not task.replaces for task in tasks)
    return "tasks wait for a node" if waits else ""
