"""The restart supervisor: decides whether a terminated task is replaced, and when its replacement starts. Pure.

A task is never restarted in place. Its replacement is created immediately with desired state READY, so that its image
and network can be prepared. The replacement stores the old task's id (`replaces`) and its earliest start
(`not_before`). Its desired state becomes RUNNING after that time, once each earlier task of the slot has stopped, is on
a down node, or has exceeded its grace period by a minute. There is no time limit for a task that writes to a mount. All
of this state is stored in the tasks, so it survives a failover.

Only a task that terminated on its own uses up a restart attempt or causes a restart delay. The delay doubles after
consecutive short runs. Each task inherits the counters from its predecessor (`Task.restarts`).

Based on SwarmKit's manager/orchestrator/restart, which also counts drains and lost nodes, and has no backoff.
"""

import math
from collections.abc import Callable, Iterable, Sequence

from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.orchestrator.model.tasks import is_gone
from flota.manager.orchestrator.supervision.lost_nodes.replacing import may_have_started
from flota.specs.defaults import STOP_GRACE_SECONDS
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import (
    ended_by_itself,
    is_desired_to_run,
    is_down,
    is_started_and_wanted,
    was_assigned,
)
from flota.specs.rollout.monitoring import ran_for, stopped_at
from flota.specs.services.restart_policy import STABLE_AFTER, backoff_after, delay_after, delay_of, short_runs_after
from flota.specs.services.service_tasks import has_done_its_work, is_job, is_scheduled
from flota.specs.task_states import is_presumed_lost, is_terminal, is_wanted, short_name
from flota.specs.volumes.claims import claims_of
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import RestartPolicy, TaskState

# Seconds that a replacement waits for the old task to stop, in addition to the grace period. This is SwarmKit's
# TaskTimeout, which ignores the grace period.
STOP_TIMEOUT = 60.0

type NodeOf = Callable[[str], Node | None]


def _attempts(task: Task, slot: Iterable[Task]) -> tuple[int, list[float]]:
    """Return the number of earlier restarts that count against `max_attempts`, and their times if there is a window."""
    if task.HasField("restarts") or not task.HasField("not_before"):
        count, times = task.restarts.attempts, list(task.restarts.recent)
    else:
        # An older release created the task and stored no counters, so count the slot's history.
        before = [other for other in slot if other.id != task.id and other.spec_version == task.spec_version]
        times = [stopped_at(other) for other in before if ended_by_itself(other)]
        count = len(times)
    # Add the restarts that the node performed locally while no manager was reachable.
    container = task.status.container
    window = task.spec.restart.window.ToNanoseconds() / 1e9
    if not window:
        return count + container.local_restarts, []
    times += [seconds(container.first_ended_at)] * min(container.local_restarts, task.spec.restart.max_attempts)
    times = [when for when in times if when >= stopped_at(task) - window]
    return len(times), times


def should_restart(service: Service, task: Task, slot: Sequence[Task], *, is_lost: bool = False) -> bool:
    """Whether `task`, which has terminated or must leave its node, is replaced. `slot` is its slot's history.

    `is_lost`: its node is unreachable, although the task is not yet marked as presumed lost.
    """
    policy = task.spec.restart
    repeats = policy.condition == RestartPolicy.CONDITION_ANY and not is_job(service)
    is_done = task.status.state == TaskState.TASK_STATE_COMPLETE and not repeats
    if is_done or policy.condition == RestartPolicy.CONDITION_NONE or _may_still_do_its_run(service, task, is_lost):
        return False
    return not policy.max_attempts or not ended_by_itself(task) or _attempts(task, slot)[0] < policy.max_attempts


def _may_still_do_its_run(service: Service, task: Task, is_lost: bool) -> bool:
    """Whether a replacement could execute a scheduled run twice. The service's own `lost_after` accepts that."""
    is_unknown = (is_presumed_lost(task) or (is_lost and may_have_started(task))) and not is_terminal(task)
    return is_unknown and is_scheduled(service) and not service.spec.lost_after.ByteSize()


def should_keep_running(task: Task) -> bool:
    """Whether the slot's program is long-running: the task is running, or replaced a running task and ended early."""
    ended_early = task.replaces_running and not task.proven and (ran_for(task) or 0.0) < STABLE_AFTER
    return is_started_and_wanted(task) or ended_early


def link_replacement(successor: Task, task: Task) -> None:
    """Link `successor` to the task that it replaces, and copy the restart counters."""
    successor.replaces = task.id
    successor.former_node_id = task.node_id if was_assigned(task) and task.node_id else task.former_node_id
    successor.replaces_running = should_keep_running(task)
    successor.front_port_lead = task.status.container.front_port_lead
    successor.late_ports.update(task.status.container.late_ports)
    successor.restarts.SetInParent()
    if successor.spec_version == task.spec_version:
        successor.restarts.attempts = task.restarts.attempts
        successor.restarts.recent.extend(task.restarts.recent)


def schedule(successor: Task, task: Task, now: float, slot: Iterable[Task] = ()) -> None:
    """Link `successor` to `task`, set its earliest start time, and update the restart counters.

    The restart delay applies only to a task that terminated on its own, whereas SwarmKit applies it to every task. A
    task that was drained, evicted or lost is replaced immediately, unless that happens repeatedly.
    """
    link_replacement(successor, task)
    successor.standby = task.standby
    # A move is complete only once a task has run on the new node.
    successor.moves = task.moves and not task.HasField("running_since") and ended_by_itself(task)
    delay = _delay(task, now)
    successor.not_before.CopyFrom(timestamp(now + delay))
    if not ended_by_itself(task):
        successor.restarts.early_losses = _early_losses(task, now)
        return
    policy, restarts = task.spec.restart, successor.restarts
    count, times = _attempts(task, slot) if successor.spec_version == task.spec_version else (0, [])
    restarts.attempts = count + 1
    if policy.max_attempts and policy.window.ToNanoseconds():
        restarts.recent[:] = [*times, now]
    restarts.short_runs = _short_runs(task)
    restarts.after_success = task.status.state == TaskState.TASK_STATE_COMPLETE
    restarts.backoff = delay > delay_of(policy)


def _short_runs(task: Task) -> int:
    """How many tasks in a row ended soon after their start, this one included."""
    return short_runs_after(task.restarts.short_runs, ran_for(task) or 0.0)


def _early_losses(task: Task, now: float) -> int:
    """The number of consecutive tasks that were lost or evicted soon after their creation, including this one."""
    lifetime = now - max(seconds(task.meta.created_at), seconds(task.not_before))
    return short_runs_after(task.restarts.early_losses, lifetime)


def _delay(task: Task, now: float) -> float:
    if not ended_by_itself(task):
        return backoff_after(_early_losses(task, now))
    return delay_after(task.spec.restart, _short_runs(task), task.status.state == TaskState.TASK_STATE_COMPLETE)


def why_ended(task: Task, node: Node | None) -> str:
    """Return a human-readable reason why the task needs a replacement."""
    status = task.status
    match status.state:
        case TaskState.TASK_STATE_COMPLETE:
            return "exited with status 0"
        case state if state > TaskState.TASK_STATE_RUNNING:
            reason = status.error or status.message
            if status.container.exit_code:
                reason = f"exit code {status.container.exit_code}" + (f", {reason}" if reason else "")
            return f"{short_name(state).lower()}: {reason or 'no reason given'}"
    if task.evicted:
        return f"is evicted: {task.evicted}"
    if node is None:
        return "lost its node, which is gone"
    return f"is on {node_name(node)}, which is {'down' if is_down(node) else 'drained'}"


def restarts_in_words(task: Task, slot: Iterable[Task], now: float) -> str:
    """Describe when the replacement task starts, and how many restart attempts are used."""
    delay = _delay(task, now)
    text = f"starts {delay:g} s later" if delay else "starts at once"
    if ended_by_itself(task) and delay > delay_of(task.spec.restart):
        text += f" (crash loop: {_short_runs(task)} short runs in a row)"
    limit = task.spec.restart.max_attempts
    return f"{text}, restart {_attempts(task, slot)[0] + 1} of {limit}" if limit and ended_by_itself(task) else text


def no_restart_in_words(service: Service, task: Task) -> str:
    """Describe why a terminated task is not replaced."""
    policy = task.spec.restart
    if has_done_its_work(service, task):
        return "it has done its work"
    if policy.condition == RestartPolicy.CONDITION_NONE:
        return "given up: its restart condition is none"
    if is_scheduled(service) and not is_terminal(task):
        return "given up: it may still be working, and a run is not executed twice"
    window = policy.window.seconds + policy.window.nanos / 1e9
    within = f" within {window:g} s" if window else ""
    return f"given up: its restart attempts are used up ({policy.max_attempts}{within})"


def may_start_at(task: Task, slot: Sequence[Task], node_of: NodeOf, waits_restart_at: float = 0.0) -> float:
    """Return the Unix time at which a task with desired state READY may start. 0 means immediately.

    The task waits for every stopping task in its slot, because its predecessor may itself have been waiting for an
    older task. The time is an upper bound, as these tasks may stop sooner. A standby task waits indefinitely while
    another task in its slot is wanted (replacement.py).
    """
    if task.standby and any(other.id != task.id and is_wanted(other) for other in slot):
        return math.inf
    earliest = seconds(task.not_before)
    others = stopping(slot, node_of)
    return max([earliest, *(_gone_by(other, node_of(other.node_id), waits_restart_at) for other in others)])


def _gone_by(task: Task, node: Node | None, waits_restart_at: float) -> float:
    """Return the time after which a stopping task counts as stopped, even if its node never reports it."""
    container = task.spec.container
    if claims_of(task).written:
        # The task may still be writing to its storage. Its node reports it as stuck in the meantime.
        return math.inf
    grace = float(STOP_GRACE_SECONDS)
    if container.HasField("stop_grace_period"):
        grace = container.stop_grace_period.seconds + container.stop_grace_period.nanos / 1e9
    # The grace period starts when the node gets the stop request. Use the task's last update as an upper bound for the
    # request, or the node's return if the node was unreachable.
    requested_at = max(seconds(task.meta.updated_at), seconds(node.status.since) if node is not None else 0.0)
    return max(requested_at, waits_restart_at) + grace + STOP_TIMEOUT


def stopping(slot: Iterable[Task], node_of: NodeOf) -> list[Task]:
    """The tasks of a slot that are not wanted any longer and may still run."""
    return [task for task in slot if not is_desired_to_run(task) and not is_gone(task, node_of(task.node_id))]


def waits(task: Task, now: float) -> bool:
    """Whether the task is a replacement whose restart delay has not elapsed.

    If such a task fails early, for example on an image pull, it is not replaced until the delay is over. This avoids a
    tight loop.
    """
    return task.desired_state == TaskState.TASK_STATE_READY and seconds(task.not_before) > now
