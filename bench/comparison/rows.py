"""The rows of the comparison. Less is better in all of them."""

from typing import NamedTuple


class Row(NamedTuple):
    title: str
    unit: str
    # The ratio of the better peer's figure to flota's that flota aims for.
    goal: float | None

    def format(self, value: float) -> str:
        decimals = {"s": 2, "%": 1}.get(self.unit, 0)
        return f"{value:.{decimals}f} {self.unit}"


ROWS = {
    "init": Row("swarm init", "s", 3),
    "join": Row("swarm join", "s", 3),
    "create_1": Row("1 replica, create → running", "s", 5),
    "create_50_first": Row("the first 50 replicas after the start, create → running", "s", 10),
    "create_50": Row("50 replicas, create → running", "s", 10),
    "scale_100": Row("scale 50 → 100", "s", 8),
    "remove_100": Row("remove 100, all containers gone", "s", 8),
    "update_20": Row("rolling update, 20 by 5, no delay, monitor 0", "s", 10),
    "worker_kill": Row("worker killed → tasks run elsewhere, several replicas", "s", 5),
    "worker_kill_single": Row("worker killed → the task runs elsewhere, a single replica", "s", None),
    "leader_answer": Row("leader killed → API answers", "s", 8),
    "leader_task": Row("leader killed → a new task runs", "s", 8),
    "manager_rss_idle": Row("memory of the leader's manager process, idle", "MiB", 1),
    "manager_rss_100": Row("memory of the leader's manager process, 100 tasks", "MiB", 1),
    "node_rss_idle": Row("memory of all daemons on the leader, idle", "MiB", 1),
    "node_rss_100": Row("memory of all daemons on the leader, 100 tasks", "MiB", 1),
    "idle_processor": Row("processor time of all daemons on the leader, idle", "%", None),
    "full_deploy": Row("60 services on one network, create → running", "s", 10),
    "full_deploy_processor": Row("60 services: processor time of the deploy", "s", 10),
    "full_update": Row("60 services: rolling update of one", "s", None),
    "full_update_processor": Row("60 services: processor time of that update", "s", 2),
    "full_version": Row("60 services: processor time of `version`", "ms", 0.5),
    "full_service_ls": Row("60 services: processor time of `service ls`", "ms", 0.5),
    "full_service_scale": Row("60 services: processor time of `service scale --detach`", "ms", 0.5),
    "full_idle_processor": Row("60 services: processor time of three idle nodes", "%", 2),
    "full_checks_processor": Row("60 services: added by 30 tasks with a health check every 5 s", "%", 5),
    "machine_processor": Row("one idle machine with ten services: processor time", "%", 1),
    "machine_wakeups": Row("one idle machine with ten services: wake-ups", "/s", None),
    "machine_memory": Row("one idle machine with ten services: memory", "MiB", None),
}
# flota's goal: at most this multiple of the machine's lower bound.
OF_LIMIT = 1.5
