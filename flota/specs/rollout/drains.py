"""Reports the progress of a drain: the tasks that remain on the node, and the reason for each. Pure."""

from collections.abc import Collection
from dataclasses import dataclass, field

from flota.specs.rollout.slots import CRASH_LOOP_FAILURES, has_failed, is_down, may_run, state_word
from flota.specs.services.service_tasks import reason
from flota.specs.sort_keys import slot_order
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import TaskState


@dataclass
class Drain:
    """The state of one node's drain."""

    # The remaining tasks, each with the reason why it is still on the node.
    left: list[tuple[Task, str]] = field(default_factory=list)
    # The remaining tasks whose replacements are in a crash loop, each with its most recently failed replacement.
    crash_loops: list[tuple[Task, Task]] = field(default_factory=list)
    # Tasks that the drain does not wait for, because the node is down and cannot report that they have stopped.
    skipped: list[Task] = field(default_factory=list)


def drain_of(node: Node, tasks: Collection[Task]) -> Drain:
    """Compute the drain's progress. `tasks` must include the node's tasks and all other tasks of their services."""
    own = [task for task in tasks if task.node_id == node.id and may_run(task)]
    if is_down(node):
        return Drain(skipped=own)
    replacements: dict[str, list[Task]] = {task.id: [] for task in own}
    for task in tasks:
        replacements.get(task.replaces, []).append(task)
    drain = Drain()
    for task in own:
        tried = sorted(replacements[task.id], key=slot_order)
        failed = next(filter(has_failed, reversed(tried)), None)
        drain.left.append((task, _awaited(task, tried[-1] if tried else None, failed)))
        is_looping = bool(tried) and tried[-1].restarts.short_runs >= CRASH_LOOP_FAILURES
        if failed is not None and is_looping and task.desired_state <= TaskState.TASK_STATE_COMPLETE:
            drain.crash_loops.append((task, failed))
    return drain


def _awaited(task: Task, replacement: Task | None, failed: Task | None) -> str:
    if task.desired_state > TaskState.TASK_STATE_COMPLETE:
        return task.status.error or "it is stopping"
    if replacement is None:
        return task.status.error or "it waits for its turn"
    if failed is not None:
        return f"its replacement task failed: {reason(failed)}"
    return replacement.status.error or f"its replacement task is {state_word(replacement)}"
