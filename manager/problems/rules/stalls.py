"""Problems of updates, deploys and drains that make no progress. A configured wait does not count as a stall."""

import math

from flota.manager.clocks.clock import seconds
from flota.manager.controllers.stacks import running_jobs
from flota.manager.operations.updates.update_status import is_under_way
from flota.manager.orchestrator.rollout.results import rollout_of
from flota.manager.problems.model import (
    ADVICE,
    WARNING,
    AsyncFindings,
    Code,
    Findings,
    Subject,
    View,
    each,
    each_node,
    each_service,
    utc,
    whole_swarm,
)
from flota.manager.problems.rules.deploys import can_go_back, releasing_stack
from flota.manager.reports.availability import availability
from flota.manager.store import tasks_of
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, Wording, offer, read_field
from flota.specs.nodes.node_names import node_name
from flota.specs.rollout.lifecycle import is_slow_to_listen
from flota.specs.rollout.port_hints import port_hint
from flota.specs.rollout.slots import name_of, way_back
from flota.specs.rollout.updates import is_rolling_back
from flota.specs.services.service_tasks import is_job
from flota.specs.stacks import stack_releases
from flota.specs.stacks.stack_releases import is_active, yields_to_commit
from flota.specs.task_states import ORCHESTRATED, is_release, is_terminal, is_wanted
from flota.specs.volumes.volume_moves import is_moving
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.releases_pb2 import Gate
from flota.v1.stack_pb2 import Release
from flota.v1.types_pb2 import NodeAvailability, NodeState, RolloutCause

STALL_TIMEOUT = 120.0
# Seconds for which a job may keep a followed stack from its commits.
_JOB_TIMEOUT = 3600.0

UPDATE_STALLED = Code(
    "update-stalled",
    "deploy",
    WARNING,
    meaning="No task of an update has changed for two minutes, beyond the update's delay and monitor time, the health "
    "check's start period and the stop grace period. Pulls, release commands and canary steps count as progress. A "
    "task that waits for a port is listed earlier, as advice.",
)
DEPLOY_STALLED = Code(
    "deploy-stalled",
    "deploy",
    WARNING,
    meaning="A deploy or removal of a stack has made no progress for two minutes, as defined under `update-stalled`. "
    "A running job counts as progress, in a followed stack for up to an hour.",
)
DRAIN_STALLED = Code(
    "drain-stalled",
    "node",
    WARNING,
    meaning="A drained node still runs tasks, and none of them is moving. Copying a volume and waiting for a stop "
    "grace period count as progress.",
    grace=STALL_TIMEOUT,
)


@each_service
def stalled_update(view: View, service: Service) -> Findings:
    # If the update waits for another service or job, that dependency's problems are reported separately.
    if not is_under_way(service) or service.waits_for or service.gate.stage == Gate.STAGE_WAITING:
        return
    last, pause = _stalled_since(view, service)
    name = service.spec.annotations.name
    if view.now - last > STALL_TIMEOUT + pause:
        why = read_field(rollout_of(view.store, service, view.now), "message")
        text: Wording = f"the update of service {name} has made no progress since {utc(last)}"
        fix = offer(f"flota service explain {shell_words(name)}")
        if not is_rolling_back(service):
            fix += _giving_up(view, service)
        yield UPDATE_STALLED.problem(service, text, fix, reason=why)
    elif slow := next(filter(is_slow_to_listen, view.store.tasks.by("service", service.id)), None):
        hint = port_hint(slow, view.store.tasks.by("service", service.id))
        text = f"{name_of(slow, view.store.nodes.get(slow.node_id))} is {slow.status.error}" + hint
        fix = offer(f"flota logs {shell_words(name)}")
        if way_back(service):
            fix += _giving_up(view, service)
        yield UPDATE_STALLED.problem(service, text, fix, part="ports", severity=ADVICE)


def _giving_up(view: View, service: Service) -> Diagnostic:
    """Return the last step of a stalled update's fix."""
    if stack := releasing_stack(view, service):
        if not can_go_back(view, stack):
            return "; " + stack_releases.way_back(stack, can_go_back=False)
        return "; to give the release up: " + offer(f"flota stack abort {shell_words(stack)}")
    return "; to give the update up: " + offer(f"flota service rollback {shell_words(service.spec.annotations.name)}")


@each_service
def update_without_release(view: View, service: Service) -> Findings:
    if service.gate.stage != Gate.STAGE_WAITING or not is_under_way(service):
        return
    stack = view.store.stacks.by_name(service.spec.annotations.labels.get(STACK, ""))
    if (stack is None or not is_active(stack.release)) and view.now - _stalled_since(view, service)[0] > STALL_TIMEOUT:
        name = service.spec.annotations.name
        text = f"the update of service {name} waits for a release of its stack that has ended"
        fix = "to go on, which stops old tasks: " + offer(f"flota service promote {shell_words(name)}")
        fix += "; to give the update up: " + offer(f"flota service rollback {shell_words(name)}")
        yield UPDATE_STALLED.problem(service, text, fix)


@whole_swarm("stack_run", every=10)
async def stalled_deploys(view: View) -> AsyncFindings:
    async for run in each(view.store.stack_runs):
        is_held = run.release.state == Release.STATE_HELD
        if run.finished or is_held or view.now - (last := seconds(run.meta.updated_at)) <= STALL_TIMEOUT:
            continue
        waits = 0.0
        why: Wording = ""
        async for service in each(view.store.services.by("stack", run.stack)):
            since, pause = _stalled_since(view, service)
            last, waits = max(last, since), max(waits, pause)
            rollout = rollout_of(view.store, service, view.now)
            if rollout.cause == RolloutCause.ROLLOUT_CAUSE_NODE_UNREACHABLE and (is_job(service) or not why):
                why = read_field(rollout, "message")
        if view.now - last > STALL_TIMEOUT + waits:
            text = f"the deploy of stack {run.stack} has made no progress since {utc(last)}"
            subject = Subject("stack", run.stack, stack=run.stack)
            yield DEPLOY_STALLED.problem(subject, text, f"flota stack ps {shell_words(run.stack)}", reason=why)


@whole_swarm("stack_run", every=10)
async def jobs_that_block_commits(view: View) -> AsyncFindings:
    async for run in each(view.store.stack_runs):
        if run.finished or yields_to_commit(run.release) or view.now - seconds(run.meta.created_at) <= _JOB_TIMEOUT:
            continue
        followed = view.store.followed_stacks.by_name(run.stack)
        if followed is None or followed.status.suspended:
            continue
        async for service in each(view.store.services.by("stack", run.stack)):
            task, since = _unfinished_run(view, service)
            if task is not None and view.now - since > _JOB_TIMEOUT:
                name = service.spec.annotations.name
                job = f"the release command of {name}" if is_release(task) else f"job {name}"
                text = f"stack {run.stack} deploys no commit: it waits for {job}, which has run since {utc(since)}"
                fix = (
                    offer(f"flota logs {shell_words(name)}") + f"; if it hangs: flota task kill {shell_words(task.id)}"
                )
                yield DEPLOY_STALLED.problem(Subject("stack", run.stack, stack=run.stack), text, fix, part=name)


def _unfinished_run(view: View, service: Service) -> tuple[Task | None, float]:
    """Return the oldest unfinished task of a job, one-shot service or release command, and when its run began."""
    kinds = ORCHESTRATED if running_jobs.runs_once(view.store, service) else {Task.KIND_RELEASE_COMMAND}
    tasks = tasks_of(view.store, service.id, kinds)
    unfinished = [task for task in tasks if running_jobs.is_under_way(view.store, task)]
    task = min(unfinished, key=lambda task: seconds(task.meta.created_at), default=None)
    if task is None:
        return None, view.now
    if is_job(service) and any(is_terminal(other) and other.job_iteration == task.job_iteration for other in tasks):
        # The run's first tasks may have left the history.
        return task, seconds(service.job_status.last_execution)
    return task, seconds(task.meta.created_at)


def _stalled_since(view: View, service: Service) -> tuple[float, float]:
    """Return the time of the service's last progress (infinite during open-ended work) and the allowed pause."""
    rollout = rollout_of(view.store, service, view.now)
    last = math.inf if rollout.working else seconds(rollout.last_progress_at)
    return last, rollout.expected_pause.ToNanoseconds() / 1e9


@each_node
def stalled_drain(view: View, node: Node) -> Findings:
    is_drained = availability(node) == NodeAvailability.NODE_AVAILABILITY_DRAIN
    if not is_drained or node.status.state != NodeState.NODE_STATE_READY:
        return
    left = [task for task in view.store.tasks.by("node", node.id) if task.service_id and not is_terminal(task)]
    if not left or any(map(is_moving, view.store.volume_homes.by("node", node.id))):
        return
    if any(_is_stopping(task, view.now) for task in left):
        return
    first = min(task.service_annotations.name for task in left)
    others = f" and {len(left) - 1} more" if len(left) > 1 else ""
    text = f"node {node_name(node)} is drained, but still runs a task of service {first}{others}"
    # The number of remaining tasks is the episode, so each task that leaves restarts the grace period.
    yield DRAIN_STALLED.problem(
        node, text, offer(f"flota service explain {shell_words(first)}"), episode=str(len(left))
    )


def _is_stopping(task: Task, now: float) -> bool:
    grace = task.spec.container.stop_grace_period.seconds
    return not is_wanted(task) and now < seconds(task.meta.updated_at) + grace
