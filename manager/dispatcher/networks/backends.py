"""Decides which tasks get their service's traffic. No I/O.

A replica is *doubtful* if it may not answer: its node is DOWN but may still serve, it has closed its served ports, or
it waits for ports. It gets traffic only while its service has no ready replica, as withholding it would help nobody.
"""

from collections.abc import Collection

from flota.manager.dispatcher.networks.peers import as_sent
from flota.manager.store import ReadTables
from flota.specs.rollout.lifecycle import Phase, classify, is_down, may_get_traffic, predates_boot
from flota.specs.services.service_tasks import place_of
from flota.specs.sort_keys import creation_order
from flota.specs.task_states import is_presumed_lost, is_replica
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import TaskState


class Backends:
    """The ready replicas of each service."""

    def __init__(self, tables: ReadTables) -> None:
        self._tables = tables
        self._nodes: dict[str, Node] = {}
        # Task ids by service id.
        self._serving: dict[str, set[str]] = {}
        self._doubtful: dict[str, set[str]] = {}

    def is_served(self, service_id: str) -> bool:
        """Whether the service has a ready replica that is not doubtful."""
        return service_id in self._serving

    def gets_traffic(self, task: Task) -> bool:
        """A task that is presumed lost gets traffic again when its node returns, unless a replacement is serving."""
        if task.id in self._doubtful.get(task.service_id, ()):
            return not self.is_served(task.service_id) and not self._was_superseded(task)
        if not may_get_traffic(as_sent(task), self._nodes.get(task.node_id)):
            return False
        return not is_presumed_lost(task) or not any(map(self._is_ready, self._in_slot(task)))

    def set_node(self, node: Node, *, removed: bool) -> bool:
        """Record a node's state. Return whether its tasks have to be set again."""
        old = self._nodes.pop(node.id, None)
        if not removed:
            self._nodes[node.id] = node
        return removed or old is None or _reachability(old) != _reachability(node)

    def set_task(self, task: Task, *, ready: bool) -> Collection[str]:
        """Record a task's state, and return the ids of the other tasks that thereby gain or lose traffic."""
        node, was_served = self._nodes.get(task.node_id), self.is_served(task.service_id)
        is_alive = node is not None and (not is_down(node) or node.status.may_serve)
        may_serve = ready and is_alive and is_replica(task) and not predates_boot(task, node)
        is_doubtful = may_serve and classify(as_sent(task), node) is not Phase.READY
        _set_member(self._serving, task, may_serve and not is_doubtful)
        _set_member(self._doubtful, task, is_doubtful)
        if was_served == self.is_served(task.service_id):
            return ()
        return sorted(self._doubtful.get(task.service_id, set()) - {task.id})

    def _is_ready(self, task: Task) -> bool:
        return classify(task, self._nodes.get(task.node_id)) is Phase.READY

    def _in_slot(self, task: Task) -> list[Task]:
        return self._tables.tasks.by("slot", (task.service_id, place_of(task)))

    def _was_superseded(self, task: Task) -> bool:
        """Whether a later task has run in the task's slot, so that the task's version and data may be outdated."""
        later = (other for other in self._in_slot(task) if creation_order(other.meta) > creation_order(task.meta))
        # The first replacement may have been deleted from the history.
        return is_presumed_lost(task) and any(
            other.status.state >= TaskState.TASK_STATE_RUNNING or other.replaces not in ("", task.id) for other in later
        )


def _reachability(node: Node) -> tuple[bool, bool, str]:
    return is_down(node), node.status.may_serve, node.description.boot_id


def _set_member(by_service: dict[str, set[str]], task: Task, is_member: bool) -> None:
    if is_member:
        by_service.setdefault(task.service_id, set()).add(task.id)
    elif task.service_id in by_service:
        by_service[task.service_id].discard(task.id)
        if not by_service[task.service_id]:
            del by_service[task.service_id]
