"""Describes to users why a slot has failed its update. Pure."""

from collections.abc import Iterable

from flota.manager.orchestrator.model.decisions import World
from flota.manager.orchestrator.model.tasks import is_node_ready
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.supervision.restart import why_ended
from flota.manager.orchestrator.update.verdicts import Outcome, Verdict, deadline_of
from flota.manager.reports.availability import is_given_up
from flota.specs.access.ownership import STACK
from flota.specs.messages.diagnostics import Wording, setting
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import (
    Phase,
    awaits_ports,
    classify,
    ended_by_itself,
    is_started_and_healthy,
    is_started_and_wanted,
    was_assigned,
)
from flota.specs.rollout.port_hints import listens_elsewhere, port_hint
from flota.specs.rollout.serving import runs_without_serving
from flota.specs.rollout.slots import RUN_ONCE, closed_ports_text, name_of
from flota.specs.rollout.updates import is_rolling_back
from flota.specs.services.service_tasks import may_end, place_of, quoting_task, reason
from flota.specs.syntax.units import NANO, format_duration
from flota.specs.task_states import is_replica, is_terminal, is_wanted, short_name
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import TaskState, UpdateConfig


def in_words(service: Service, verdict: Verdict, plan: UpdatePlan, world: World) -> Wording:
    """Return a human-readable description of a slot's failure."""
    task = verdict.task
    node = world.node(task.node_id)
    tasks = world.tables.tasks.by("service", task.service_id)
    name = name_of(task, node)
    if task.slot and node is not None:
        name += f" on {node_name(node)}"
    if verdict.outcome is Outcome.LOST and (
        is_terminal(task) or node is None or is_node_ready(node) or is_given_up(node)
    ):
        return quoting_task(f"{name} {why_ended(task, node)}, and its restart policy allows no other", task)
    if classify(task) is Phase.PORTS_CLOSED or (verdict.outcome is Outcome.LATE and runs_without_serving(task)):
        return f"{name} " + closed_ports_text(task, tasks)
    if verdict.outcome is Outcome.FAILED:
        if task.status.state == TaskState.TASK_STATE_COMPLETE:
            text = f"{name} exited with status 0 within the monitor time"
            if not may_end(service):
                # The remaining old tasks would fail the next attempt in the same way.
                has_more = any(map(is_started_and_wanted, tasks))
                return f"{text}; " + RUN_ONCE + (", with " + _no_monitor("update") if has_more else "")
            remedy = _no_monitor("rollback" if is_rolling_back(service) else "update")
            return f"{text}, in place of a task that kept running; if it is meant to run once, set " + remedy
        return quoting_task(f"{name} {why_failed(task, node)}", task)
    if was_assigned(task) and not is_node_ready(node):
        return f"{name} is on a node that does not answer"
    if is_started_and_healthy(task):
        return f"{name} was not confirmed as running by its node"
    note = task.status.error or task.status.message
    if not was_assigned(task):
        return quoting_task(f"{name} found no node within {duration(plan.deadline)}: {note}", task)
    limit = duration(deadline_of(service, task, plan))
    state = short_name(task.status.state).lower()
    failure = quoting_task(f"{name} did not start within {limit}: {state}, {note}", task)
    if awaits_ports(task):
        if not listens_elsewhere(task, tasks):
            failure += _way_forward(service, task, plan, tasks)
        failure += port_hint(task, tasks)
    return failure


def _no_monitor(config: str) -> Wording:
    return setting(f"--{config}-monitor 0", f"{config}_config.monitor: 0s") + ", which stops the remaining old tasks"


def _way_forward(service: Service, task: Task, plan: UpdatePlan, stored: Iterable[Task]) -> str:
    """A task that needs an old task's lock, or a peer of its own version, looks like a hung one. The user can tell."""
    tasks = list(filter(is_wanted, stored))
    slots = len(set(map(place_of, filter(is_replica, tasks))))
    config = "rollback" if is_rolling_back(service) else "update"
    settings: dict[str, object] = {"order": "stop-first"} if plan.start_first else {}
    if slots > 1:
        settings["parallelism"] = slots
    if not (any(map(is_started_and_wanted, tasks)) and settings):
        return ""
    flags = " ".join(f"--{config}-{key} {value}" for key, value in settings.items())
    if config == "update" and STACK in task.service_annotations.labels:
        keys = ", ".join(f"{key}: {value}" for key, value in settings.items())
        remedy = f"to stop them, deploy the stack with update_config: {{{keys}}}"
    elif plan.action == UpdateConfig.FAILURE_ACTION_ROLLBACK:
        remedy = f"to stop them, repeat the change with {flags}"
    else:
        remedy = f"to stop them, update the service with {flags}"
    return f" (if the program opens that port only after the old tasks have ended, {remedy})"


def why_failed(task: Task, node: Node | None) -> str:
    """Describe the fault of a task that has failed the monitor time. The task may still run."""
    if ended_by_itself(task):
        return why_ended(task, node)
    if task.status.container.local_restarts:
        return task.status.message
    return f"failed: {reason(task)}" if classify(task) is Phase.UNHEALTHY else "failed its health check for a while"


def duration(time: float) -> str:
    """Format seconds in the duration syntax of command-line flags."""
    return format_duration(round(time * NANO))
