"""Delays stopping old tasks until the update's images are on all nodes that run the service. Pure.

`missing` lists the nodes that still need the images. manager/controllers/prefetching.py asks these nodes to pull, and
stores the results in the update status. The first new tasks are created meanwhile, and fail normally if an image does
not exist. Unreachable nodes are not waited for.
"""

from collections.abc import Iterable

from flota.manager.clocks.clock import seconds
from flota.manager.operations.updates.update_status import is_under_way
from flota.manager.orchestrator.model.decisions import Decision, Slot, World
from flota.manager.orchestrator.model.tasks import must_leave
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.supervision.replacement import awaits_images, is_prepared
from flota.manager.orchestrator.update.failure_messages import duration
from flota.manager.orchestrator.update.verdicts import is_overdue
from flota.manager.reports.availability import is_restarting
from flota.manager.store import ReadTables
from flota.specs.constraints import placement_selects
from flota.specs.rollout.lifecycle import is_started_and_wanted
from flota.specs.services.service_tasks import is_outdated
from flota.specs.services.task_images import images_of, is_pinned
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import ImagePrefetch, UpdateConfig


def answers(service: Service) -> ImagePrefetch:
    """Return the nodes' prefetch results for the service's current spec."""
    known, version = service.update_status.prefetch, service.spec_version.index
    return known if known.spec_version == version else ImagePrefetch(spec_version=version)


def missing(service: Service, tables: ReadTables) -> set[str]:
    """Return the nodes that have not reported a prefetch result, run an outdated task and may lack the new images."""
    if not is_under_way(service):
        return set()
    known = answers(service)
    answered = {*known.fetched, *known.failed}
    pinned, wanted = all(map(is_pinned, images_of(service.spec.task))), set(images_of(service.spec.task))
    node_ids: set[str] = set()
    for task in tables.tasks.by("service", service.id):
        if not is_started_and_wanted(task) or task.node_id in answered or task.node_id in node_ids:
            continue
        node = tables.nodes.get(task.node_id)
        if node is None or must_leave(node) or is_restarting(node):
            continue
        has_them = pinned and wanted.issubset(images_of(task.spec))
        if not has_them and is_outdated(service, task, node) and placement_selects(service.spec, node):
            node_ids.add(node.id)
    return node_ids


class Prefetch:
    """The state of the image prefetch, as seen by one update decision."""

    def __init__(self, service: Service, plan: UpdatePlan, world: World) -> None:
        self._service, self._plan, self._world = service, plan, world
        self._missing = missing(service, world.tables)
        self._failed = answers(service).failed

    def holds(self, slot: Slot, new: Task) -> bool:
        """Whether the slot's running task must not stop yet, because `new` or a later task may lack an image."""
        old = [task for task in slot.live if task is not new and is_started_and_wanted(task)]
        return bool(old) and (bool(self._missing) or awaits_images(new, old, self._world))

    def failure(self, slots: Iterable[tuple[Slot, Task | None]], concerned: int, decision: Decision) -> str:
        """Return the reason why the prefetch fails the update, or "".

        `slots` are the remaining slots, each with its new task if it has one. No failure is reported while all new
        tasks are still preparing, because their own error is more informative.
        """
        if not self._missing and not self._failed:
            return ""
        slots = list(slots)
        if not any(new is not None and (new.room_after or is_prepared(new)) for _, new in slots):
            return ""
        lacking = [
            (task.node_id, new)
            for slot, new in slots
            for task in slot.live
            if task is not new and task.node_id in self._failed and not (new and is_prepared(new))
        ]
        plan = self._plan
        too_many = plan.is_too_many(len(lacking), concerned) and plan.action != UpdateConfig.FAILURE_ACTION_CONTINUE
        # A task that needs the old task's resources cannot attempt its own pull while the old task runs.
        if node_id := next((id for id, new in lacking if too_many or (new and new.room_after)), ""):
            return f"{self._world.node_name(node_id)} cannot get the image: {self._failed[node_id]}"
        since = max(seconds(self._service.update_status.started_at), seconds(answers(self._service).advanced_at))
        if self._missing and is_overdue(self._service, since, plan.deadline, self._world, decision):
            return f"{self._world.node_name(min(self._missing))} did not get the image within {duration(plan.deadline)}"
        return ""
