"""Links each problem to its cause, so that one failure raises one alarm. Pure.

A rule that knows the cause passes it to `Code.problem`. Otherwise the tables below apply. Only a problem that currently
raises an alarm can be a cause, so a pending or acknowledged problem never hides other problems.
"""

from collections.abc import Iterator, Sequence

from flota.specs.messages.problems import is_advice, is_alarm
from flota.v1.problems_pb2 import Problem

_MISSING_VOLUME = (
    "volume-lost",
    "volume-only-copy-left",
    "volume-only-backup-left",
    "volume-backup-unknown",
    "bind-source-missing",
)
# For each code, the problems of the same object that explain it. The first match wins.
SAME_OBJECT: dict[str, tuple[str, ...]] = {
    "service-replicas": (*_MISSING_VOLUME, "service-crashing"),
    "update-stalled": (*_MISSING_VOLUME, "service-crashing", "service-replicas"),
    "route-no-backend": ("service-crashing",),
    "port-no-backend": ("service-crashing", "route-no-backend"),
    "service-not-listening": ("service-crashing",),
    "volume-copies-behind": ("volume-home-behind", "volume-file-unreadable"),
    "volume-move-failed": ("volume-file-unreadable",),
    "commit-failed": ("rollback-failed",),
    "manager-unreachable": ("node-down", "node-disk-full", "node-disk-read-only"),
    "node-disconnected": ("manager-unreachable",),
    "reboot-failed": ("node-down", "node-disconnected"),
    "node-component-failing": ("node-disk-full", "node-disk-read-only"),
    "route-failing": ("service-crashing", "task-oom-kills"),
    "task-oom-kills": ("service-crashing",),
    "load-balancer-loss": ("node-firewall-drops", "network-not-applied", "node-connection-table-full"),
    "data-path-loss": ("network-not-applied", "node-connection-table-full"),
}
# For each code, the problems anywhere in the same stack that explain it.
SAME_STACK: dict[str, tuple[str, ...]] = {
    "deploy-stalled": ("update-stalled", "service-replicas"),
    "update-failed": ("rollback-failed",),
    "update-paused": ("release-held",),
}


def link(problems: Sequence[Problem]) -> None:
    """Set each problem's `cause` to its root cause. Raise the root's severity to that of its worst active effect."""
    alarms = {one.id: one for one in problems if is_alarm(one) and not one.admin_only}
    of_object = {(one.code, one.kind, one.name): one for one in alarms.values()}
    of_stack = {(one.code, one.stack): one for one in alarms.values() if one.stack}

    def candidates(problem: Problem) -> Iterator[Problem | None]:
        yield alarms.get(problem.cause)
        yield from (of_object.get((code, problem.kind, problem.name)) for code in SAME_OBJECT.get(problem.code, ()))
        yield from (of_stack.get((code, problem.stack)) for code in SAME_STACK.get(problem.code, ()))

    causes: dict[str, Problem] = {}

    def root_of(problem: Problem) -> Problem:
        while problem.id in causes:
            problem = causes[problem.id]
        return problem

    for problem in problems:
        cause = next(filter(None, candidates(problem)), None)
        # Avoid a cycle if two problems name each other as their cause.
        if cause is not None and not is_advice(problem) and root_of(cause) is not problem:
            causes[problem.id] = cause
    for problem in problems:
        root = root_of(problem)
        problem.cause = "" if root is problem else root.id
        if is_alarm(problem):
            root.severity = max(root.severity, problem.severity)
