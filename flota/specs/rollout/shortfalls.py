"""Judges the slots of a change that has no rollout of its own: a drain, or a scaling in a paused update. Pure."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from flota.specs.rollout.lifecycle import Phase, classify, is_ready, should_run
from flota.specs.rollout.slots import Nodes, Slot, describe, survey
from flota.specs.services.service_tasks import has_done_its_work, reason
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import TaskState


class Shortfall(NamedTuple):
    """What a service lacks, and whether a task is still on its way."""

    message: str
    is_progressing: bool


def shortfall_of(
    service: Service, tasks: Iterable[Task], nodes: Nodes, is_awaited: Callable[[Slot], bool]
) -> Shortfall | None:
    """Return None if all slots exist, and each awaited one has a ready task of any version."""
    surveyed = survey(service, tasks, nodes)
    unready = [slot for slot in surveyed.slots if not _is_filled(service, slot, nodes)]
    ready = len(surveyed.slots) - len(unready)
    count = f"{ready} of {surveyed.desired} tasks" if ready else "no ready task"
    message = f"service {service.spec.annotations.name} has {count}"
    if awaited := list(filter(is_awaited, unready)):
        worst = max(awaited, key=lambda slot: (bool(slot.cause), slot.failures))
        message += f": {describe(service, worst, nodes)}"
        if worst.failed is not None and not worst.cause:
            message += f"; the last one failed: {reason(worst.failed)}"
        return Shortfall(message, any(map(_is_progressing, awaited)))
    is_held_back = not surveyed.slots and bool(service.gate.stage or service.waits_for)
    return Shortfall(message, not is_held_back) if len(surveyed.slots) < surveyed.desired else None


def _is_filled(service: Service, slot: Slot, nodes: Nodes) -> bool:
    is_served = any(is_ready(task, nodes.get(task.node_id)) for task in slot.history)
    return is_served or has_done_its_work(service, slot.task)


def _is_progressing(slot: Slot) -> bool:
    task = slot.task
    # The error of a task that has started only says what it waits for.
    cannot_start = bool(task.status.error) and task.status.state < TaskState.TASK_STATE_STARTING
    has_failed = bool(task.restarts.short_runs) or classify(task) is Phase.UNHEALTHY
    return should_run(task) and not (slot.cause or cannot_start or has_failed)
