"""The restart supervisor: whether a task that ended gets a successor, when the successor may start, and when it does.

A task is never restarted. Its successor is made at once, wanted READY (so that its image and network can be prepared),
and names the one it `replaces` and the time it may not start `not_before`. It becomes wanted RUNNING when that time
has come and the slot's former tasks have stopped, are on nodes that are down, or have had their own grace period and a
minute more to stop; a task that writes to a mount is awaited without that limit. All of this is stored in the tasks,
so a new leader continues it.

Only a task that ended by itself uses up a restart attempt or makes its successor wait. After short runs in a row the
wait doubles. The counts are handed from task to task (`Task.restarts`).

Pure functions. Semantics: SwarmKit's manager/orchestrator/restart, which counts drains and lost nodes too, and has no
backoff.
"""

import math
from collections.abc import Callable, Iterable, Sequence

from flota.manager.clock import seconds, timestamp
from flota.manager.orchestrator.tasks import expect_ports, is_gone, serves
from flota.specs.defaults import STOP_GRACE_SECONDS
from flota.specs.node_names import node_name
from flota.specs.services.restart_policy import STABLE_AFTER, backoff_after, delay_after, delay_of, short_runs_after
from flota.specs.services.service_tasks import has_done_its_work, is_job
from flota.specs.volumes.writers import is_written_storage
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeState, RestartPolicy, TaskState

# Seconds a successor waits for its predecessor to stop, beyond the grace that one has (SwarmKit's TaskTimeout, which
# knows no grace).
STOP_TIMEOUT = 60.0

_BY_ITSELF = (TaskState.TASK_STATE_COMPLETE, TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED)

NodeOf = Callable[[str], Node | None]


def stopped_at(task: Task) -> float:
    """When the managers learned that the task had stopped (their clock, not the worker's)."""
    status = task.status
    return seconds(status.applied_at if status.HasField("applied_at") else status.timestamp)


def ran_for(task: Task) -> float | None:
    """Seconds for which a task that has ended ran; None if it never did.

    By its node's clock: reports that come late, because no manager led, do not make a run longer.
    """
    if not task.HasField("running_since_on_node"):
        return None
    container = task.status.container
    ran_once = container.HasField("first_ended_at") and not container.local_restarts
    end = container.first_ended_at if ran_once else task.status.timestamp
    return max(0.0, seconds(end) - seconds(task.running_since_on_node))


def ended_by_itself(task: Task) -> bool:
    """Whether the task's program ended, or could not start: it was neither told to stop nor lost with its node."""
    return task.status.state in _BY_ITSELF and not (task.interrupted or task.status.lost)


def _attempts(task: Task, slot: Iterable[Task]) -> tuple[int, list[float]]:
    """How many restarts after failures came before `task` and count at its end, and when those in the window were."""
    if task.HasField("restarts") or not task.HasField("not_before"):
        count, times = task.restarts.attempts, list(task.restarts.recent)
    else:
        # An older release made it, which counted from the history.
        before = [one for one in slot if one.id != task.id and one.spec_version == task.spec_version]
        times = [stopped_at(one) for one in before if ended_by_itself(one)]
        count = len(times)
    # Its node restarted it while no manager answered.
    container = task.status.container
    window = task.spec.restart.window.ToNanoseconds() / 1e9
    if not window:
        return count + container.local_restarts, []
    times += [seconds(container.first_ended_at)] * min(container.local_restarts, task.spec.restart.max_attempts)
    times = [when for when in times if when >= stopped_at(task) - window]
    return len(times), times


def should_restart(service: Service, task: Task, slot: Sequence[Task]) -> bool:
    """Whether `task`, which has ended or has to leave its node, gets a successor. `slot` has its slot's kept tasks."""
    policy = task.spec.restart
    condition = policy.condition
    if condition == RestartPolicy.CONDITION_ANY and is_job(service):
        condition = RestartPolicy.CONDITION_ON_FAILURE
    if condition == RestartPolicy.CONDITION_NONE:
        return False
    if condition == RestartPolicy.CONDITION_ON_FAILURE and task.status.state == TaskState.TASK_STATE_COMPLETE:
        return False
    return not policy.max_attempts or not ended_by_itself(task) or _attempts(task, slot)[0] < policy.max_attempts


def should_keep_running(task: Task) -> bool:
    """Whether the task's slot has a long-running program: the task runs, or it replaced one and has not lasted."""
    ended_early = task.replaces_running and not task.proven and (ran_for(task) or 0.0) < STABLE_AFTER
    return serves(task) or ended_early


def succeed(successor: Task, task: Task) -> None:
    """Write into `successor` whose place it takes, and the failures in the slot so far."""
    successor.replaces = task.id
    expect_ports(successor, task)
    successor.former_node_id = (
        task.node_id if task.status.state >= TaskState.TASK_STATE_ASSIGNED and task.node_id else task.former_node_id
    )
    successor.replaces_running = should_keep_running(task)
    successor.restarts.SetInParent()
    if successor.spec_version == task.spec_version:
        successor.restarts.attempts = task.restarts.attempts
        successor.restarts.recent.extend(task.restarts.recent)


def schedule(successor: Task, task: Task, node: Node | None, now: float, slot: Iterable[Task] = ()) -> None:
    """Write into `successor` which task it waits for and how long, and count that one's failure.

    The restart delay applies only to a task that ended by itself, while SwarmKit applies it to every task. A task that
    was drained, evicted or lost is replaced at once, unless that happens repeatedly.
    """
    succeed(successor, task)
    successor.standby = task.standby
    # A move is not over until a task has run in the new place.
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
    """For people: why a task needs a successor."""
    status = task.status
    match status.state:
        case TaskState.TASK_STATE_COMPLETE:
            return "ended well"
        case state if state > TaskState.TASK_STATE_RUNNING:
            reason = status.error or status.message
            if status.container.exit_code:
                reason = f"exit code {status.container.exit_code}" + (f", {reason}" if reason else "")
            return f"{TaskState.Name(state)[len('TASK_STATE_') :].lower()}: {reason or 'no reason given'}"
    if task.evicted:
        return f"is evicted: {task.evicted}"
    if node is None:
        return "lost its node, which is gone"
    name = node_name(node)
    return f"is on {name}, which is " + ("down" if node.status.state == NodeState.NODE_STATE_DOWN else "drained")


def restarts_in_words(service: Service, task: Task, slot: Iterable[Task], now: float) -> str:
    """For people: when the successor starts, and how many there may be."""
    delay = _delay(task, now)
    text = f"starts {delay:g} s later" if delay else "starts at once"
    if ended_by_itself(task) and delay > delay_of(task.spec.restart):
        text += f" (crash loop: {_short_runs(task)} short runs in a row)"
    most = task.spec.restart.max_attempts
    return f"{text}, restart {_attempts(task, slot)[0] + 1} of {most}" if most and ended_by_itself(task) else text


def no_restart_in_words(service: Service, task: Task) -> str:
    """For people: why a task that ended gets no successor."""
    policy = task.spec.restart
    if has_done_its_work(service, task):
        return "it has done its work"
    if policy.condition == RestartPolicy.CONDITION_NONE:
        return "given up: its restart condition is none"
    window = policy.window.seconds + policy.window.nanos / 1e9
    within = f" within {window:g} s" if window else ""
    return f"given up: its restart attempts are used up ({policy.max_attempts}{within})"


def may_start_at(task: Task, slot: Iterable[Task], node_of: NodeOf, waits_restart_at: float = 0.0) -> float:
    """When a task that is wanted READY may become wanted RUNNING (wall seconds; 0 = at once).

    It waits for every task of its slot that is to stop: the one it replaces may itself never have run, and have
    waited for yet another. The time is an upper bound: they may have stopped before. A task on standby
    waits without a bound while another one is wanted in its slot (standby.py).
    """
    slot = list(slot)
    if task.standby and any(one.id != task.id and one.desired_state <= TaskState.TASK_STATE_RUNNING for one in slot):
        return math.inf
    earliest = seconds(task.not_before) if task.HasField("not_before") else 0.0
    others = stopping(task.id, slot, node_of)
    return max([earliest, *(_gone_by(one, node_of(one.node_id), waits_restart_at) for one in others)])


def _gone_by(task: Task, node: Node | None, waits_restart_at: float) -> float:
    """When a task that was told to stop counts as gone even if its node, which is there, never says so."""
    container = task.spec.container
    if any(map(is_written_storage, container.mounts)):
        # It may still complete a write. Its node reports it as stuck meanwhile.
        return math.inf
    grace = float(STOP_GRACE_SECONDS)
    if container.HasField("stop_grace_period"):
        grace = container.stop_grace_period.seconds + container.stop_grace_period.nanos / 1e9
    # It was written last when it was told to stop, or later. A node that was away hears of it on its return.
    told = max(seconds(task.meta.updated_at), seconds(node.status.since) if node is not None else 0.0)
    return max(told, waits_restart_at) + grace + STOP_TIMEOUT


def stopping(task_id: str, slot: Iterable[Task], node_of: NodeOf) -> list[Task]:
    """The other tasks of a slot that are not wanted any longer and may still run."""
    return [
        other
        for other in slot
        if other.id != task_id
        and other.desired_state > TaskState.TASK_STATE_COMPLETE
        and not is_gone(other, node_of(other.node_id))
    ]


def waits(task: Task, now: float) -> bool:
    """Whether a task is a successor whose own delay is not over.

    If it ends before (its image cannot be pulled, say), its successor is not made yet: no tight loop.
    """
    return (
        task.desired_state == TaskState.TASK_STATE_READY
        and task.HasField("not_before")
        and seconds(task.not_before) > now
    )
