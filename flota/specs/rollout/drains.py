"""Reports the progress of a drain: the tasks that remain on the node, and the reason for each. Pure."""

from collections.abc import Collection
from dataclasses import dataclass, field

from flota.specs.messages.command_lines import shell_words
from flota.specs.rollout.lifecycle import (
    Phase,
    classify,
    ended_by_itself,
    is_desired_to_run,
    is_down,
    is_unschedulable,
    occupies_node,
)
from flota.specs.rollout.monitoring import is_crash_looping
from flota.specs.rollout.slots import name_of, state_word
from flota.specs.services.service_tasks import reason
from flota.specs.sort_keys import slot_order
from flota.specs.task_states import is_terminal, is_wanted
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
    own = [task for task in tasks if task.node_id == node.id and occupies_node(task)]
    if is_down(node):
        return Drain(skipped=own)
    replacements: dict[str, list[Task]] = {task.id: [] for task in own}
    for task in tasks:
        replacements.get(task.replaces, []).append(task)
    drain, failed_moves = Drain(), _failed_moves(tasks)
    blocked_by = {task.service_id: task.blocked_by for task in tasks if task.blocked_by}
    for task in own:
        tried = sorted(replacements[task.id], key=slot_order)
        if not tried and is_wanted(task) and task.slot and (holder := failed_moves.get(task.service_id)):
            _note_hold(drain, task, *holder)
            continue
        failed = next(filter(ended_by_itself, reversed(tried)), None)
        cause = task.blocked_by or blocked_by.get(task.service_id, "")
        drain.left.append((task, _awaited(task, tried[-1] if tried else None, failed, cause)))
        is_looping = bool(tried) and is_crash_looping(tried[-1], tried)
        if failed is not None and is_looping and is_desired_to_run(task):
            drain.crash_loops.append((task, failed))
    return drain


def _failed_moves(tasks: Collection[Task]) -> dict[str, tuple[Task, Task]]:
    """Find the services whose tasks stay on the node because a task that moved earlier has failed.

    Map each service's id to the task that blocks further moves, and to the last failed task in that task's slot. See
    orchestrator/supervision/first_move.py.
    """
    by_id, wanted = {task.id: task for task in tasks}, list(filter(is_wanted, tasks))
    filled = {(task.service_id, task.slot) for task in wanted}
    moving = {task.service_id for task in wanted if task.moves and not task.failed_move and _is_coming(task)}
    holders = {}
    for task in tasks:
        if task.failed_move and task.service_id not in moving:
            if is_wanted(task) and _is_coming(task):
                holders[task.service_id] = task, by_id.get(task.replaces, task)
            elif _is_given_up(task) and (task.service_id, task.slot) not in filled:
                holders[task.service_id] = task, task
    return holders


def _is_coming(task: Task) -> bool:
    return not is_terminal(task) and classify(task) is not Phase.READY


def _is_given_up(task: Task) -> bool:
    return task.desired_state == TaskState.TASK_STATE_SHUTDOWN and ended_by_itself(task)


def _note_hold(drain: Drain, task: Task, holder: Task, failed: Task) -> None:
    why = f"it waits for {name_of(holder)}, which has moved, to keep running (--update-monitor 0 turns this off)"
    drain.left.append((task, why))
    if _is_given_up(holder) or is_crash_looping(holder, [failed]):
        drain.crash_loops.append((task, failed))


def _awaited(task: Task, replacement: Task | None, failed: Task | None, blocked_by: str) -> str:
    if not is_desired_to_run(task):
        return task.status.error or "it is stopping"
    if blocked_by:
        return f"it waits for {blocked_by}"
    if replacement is None:
        return task.status.error or "it waits for its turn"
    if failed is not None:
        return f"its replacement task failed: {reason(failed)}"
    if is_unschedulable(replacement) and not replacement.moves:
        advice = f"to go on: flota service rollback {shell_words(task.service_annotations.name)}"
        return f"it waits for its update, which finds no node: {replacement.status.error} ({advice})"
    return replacement.status.error or f"its replacement task is {state_word(replacement)}"
