"""Finds the last replicas of services: withdrawing those from traffic would help no request. Pure."""

from collections.abc import Collection

from flota.v1.objects_pb2 import Task


class LastReplicas:
    """The ready replicas of each service, on nodes that are up and on DOWN nodes that may still serve."""

    def __init__(self) -> None:
        self._reachable: dict[str, set[str]] = {}
        self._doubtful: dict[str, set[str]] = {}

    def is_served(self, service_id: str) -> bool:
        """Whether the service has a ready replica on a node that is up."""
        return service_id in self._reachable

    def is_last(self, task: Task) -> bool:
        """Whether the task keeps its traffic although its node is DOWN."""
        return task.id in self._doubtful.get(task.service_id, ()) and not self.is_served(task.service_id)

    def put(self, task: Task, *, reachable: bool = False, doubtful: bool = False) -> Collection[str]:
        """Record a task's state, and return the ids of the other tasks for which `is_last` has changed."""
        was_served = self.is_served(task.service_id)
        _set_member(self._reachable, task, reachable)
        _set_member(self._doubtful, task, doubtful)
        if was_served == self.is_served(task.service_id):
            return ()
        return sorted(self._doubtful.get(task.service_id, set()) - {task.id})


def _set_member(by_service: dict[str, set[str]], task: Task, is_member: bool) -> None:
    if is_member:
        by_service.setdefault(task.service_id, set()).add(task.id)
    elif task.service_id in by_service:
        by_service[task.service_id].discard(task.id)
        if not by_service[task.service_id]:
            del by_service[task.service_id]
