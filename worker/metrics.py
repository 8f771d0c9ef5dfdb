"""A worker's Prometheus metrics."""

from collections.abc import Callable, Iterator, Mapping

from prometheus_client import REGISTRY, Counter, Gauge, Histogram
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from flota.base.metrics.counters import start_at_zero
from flota.rpc import errors
from flota.specs.logs import log_drivers

SESSION = Gauge("flota_worker_session", "1 while this node has a session with a manager.")
ROUND_TRIP = Gauge("flota_worker_round_trip_seconds", "The round trip between this node and the leader; 0 on a LAN.")
SESSIONS = Counter(
    "flota_worker_sessions", "Sessions with managers that ended or failed to open, by reason.", ["reason"]
)
start_at_zero(
    SESSIONS,
    (name for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, errors.FlotaError)),
)
STARTED = Counter("flota_worker_container_starts", "Containers started.")
START = Histogram(
    "flota_worker_container_start_seconds",
    "Time from a task's assignment to this node until its container runs (and is healthy).",
    buckets=(0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300),
)
ENDED = Counter("flota_worker_tasks_ended", "Tasks that ended, by final state.", ["state"])
start_at_zero(ENDED, ("complete", "shutdown", "failed", "rejected"))
OOM_KILLED = Counter("flota_worker_tasks_oom_killed", "Tasks that ended because they ran out of memory.")
REPORTS = Counter("flota_worker_status_reports", "Status reports sent to managers.")
REPORTED = Counter("flota_worker_statuses_reported", "Task statuses in these reports.")
LOGS_SENT = Counter("flota_worker_log_lines_sent", "Log lines delivered to collectors.", ["driver"])
LOGS_REFUSED = Counter("flota_worker_log_attempts_failed", "Failed attempts to send logs to a collector.", ["driver"])
LOGS_HELD_UP = Gauge("flota_worker_log_collectors_away", "Log collectors that are unreachable now.", ["driver"])
LOGS_LOST = Counter("flota_worker_log_gaps", "Log files deleted before a collector had them.", ["driver"])
LOGS_DROPPED = Counter(
    "flota_worker_log_lines_dropped",
    "Log lines that a collector refused, or that the buffer had no space for.",
    ["driver"],
)
for _counter in (LOGS_SENT, LOGS_REFUSED, LOGS_LOST, LOGS_DROPPED):
    start_at_zero(_counter, log_drivers.REMOTE)
VOLUME_PAUSE = Histogram(
    "flota_worker_volume_pause_seconds",
    "How long writers were frozen for a consistent state of their volumes.",
    buckets=(0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10, 60),
)
# These metrics have the same names as Docker's.
HEALTH_CHECKS = Counter("engine_daemon_health_checks", "Health checks run.")
HEALTH_CHECKS_FAILED = Counter("engine_daemon_health_checks_failed", "Health checks that failed.")


class TaskStates(Collector):
    """Counts this node's tasks by state at each scrape."""

    def __init__(self, by_state: Callable[[], Mapping[str, int]]) -> None:
        self._by_state = by_state

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Called in the thread that answers /metrics."""
        family = GaugeMetricFamily("flota_worker_tasks", "Tasks on this node by state.", labels=["state"])
        for state, count in self._by_state().items():
            family.add_metric([state], count)
        yield family


def register(*collectors: Collector) -> Callable[[], None]:
    """Register the collectors, and return a function that unregisters them."""
    for collector in collectors:
        REGISTRY.register(collector)

    def end() -> None:
        for collector in collectors:
            REGISTRY.unregister(collector)

    return end
