"""Runs canaries: extra tasks of a new version that get a share of the reverse proxy's requests. Pure.

Each step waits until its canaries have started, and then counts requests for its duration (controllers/load.py stores
the counts). The step ends when the nodes have confirmed that the canaries still run. The update is rolled back if a
canary performs worse than the old version, crashes or does not start.
"""

import copy
import math
from collections.abc import Iterable
from itertools import chain, count, islice

from flota.manager.clocks.clock import seconds, timestamp
from flota.manager.operations.changes import Group
from flota.manager.operations.updates import gate_status, update_status
from flota.manager.operations.updates.decision_log import UPDATE
from flota.manager.orchestrator.model.decisions import Decision, World
from flota.manager.orchestrator.model.tasks import is_node_ready, with_traffic
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.rollout.gate_failure import failed
from flota.manager.orchestrator.supervision.slots import drop, has_ended, new_slot_task
from flota.manager.orchestrator.update.failure_messages import duration, why_failed
from flota.manager.orchestrator.update.verdicts import is_overdue, usual_run
from flota.manager.reports.confirmations import is_asked
from flota.specs.defaults import MONITOR_SECONDS
from flota.specs.messages.command_lines import shell_words
from flota.specs.rollout.canaries import comparison, fault_of, min_requests
from flota.specs.rollout.lifecycle import (
    Phase,
    awaits_ports,
    classify,
    is_paced_by_ports,
    is_started_and_healthy,
    may_get_traffic,
)
from flota.specs.rollout.monitoring import Result, monitor, ran_for, ran_since
from flota.specs.rollout.port_hints import port_hint
from flota.specs.rollout.slots import has_closed_ports, name_of
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import quoting_task
from flota.specs.sort_keys import creation_order
from flota.specs.task_states import CANARY_SLOTS, is_canary, is_replica, is_terminal, is_wanted
from flota.v1.objects_pb2 import Service, Task
from flota.v1.releases_pb2 import CanaryConfig, Gate
from flota.v1.types_pb2 import RolloutCause, TaskState

# Seconds between checks while it is unknown whether a canary's node is READY or DOWN.
_RECHECK_INTERVAL = 1.0


def advance(service: Service, world: World, decision: Decision) -> Service:
    """Start, evaluate or finish the current canary step, and return the updated service."""
    gate, config = service.gate, service.spec.canary
    tasks = world.tables.tasks.by("service", service.id)
    if gate.step >= len(config.steps):
        return gate_status.opened(service, "the canary's steps were removed", world.now)
    if not _has_baseline(service, tasks, world, decision):
        return gate_status.opened(service, "", world.now)
    canaries = [task for task in tasks if is_canary(task) and task.gate_attempt == gate.attempt]
    if (crashed := _first_failed(service, canaries, usual_run(service, tasks), world)) is not None:
        why = why_failed(crashed, world.node(crashed.node_id))
        return failed(service, quoting_task(f"{name_of(crashed)} {why}", crashed), crashed.id, world)
    live = [task for task in canaries if is_wanted(task) and _is_of_use(service, task, world)]
    if gate.HasField("counted_since") and (fault := fault_of(gate, config, at_end=False)):
        return failed(service, f"the canary is worse: {fault}", live[0].id if live else "", world)
    needed = math.ceil(replicas_of(service) * config.steps[gate.step].percent / 100) or 1
    changed = _run_step(service, live, needed, world, decision)
    if _is_open_for_canaries(changed):
        _start(service, live, needed, world, decision)
    return changed


def tidy(service: Service, world: World, decision: Decision) -> None:
    """Stop the canaries that are no longer needed. Canaries of a failed attempt are kept as history for their logs."""
    is_current = _is_open_for_canaries(service)
    has_failed = bool(service.update_status.failure)
    for task in world.tables.tasks.by("service", service.id):
        if not is_canary(task):
            continue
        if task.gate_attempt != service.gate.attempt or not (is_current or has_failed):
            decision.groups += drop(service, [task], TaskState.TASK_STATE_REMOVE, world, "its canary is over", UPDATE)
        elif not is_current or not _is_of_use(service, task, world):
            why = "it cannot go on as a canary" if is_current else "its update has ended"
            decision.groups += drop(service, [task], TaskState.TASK_STATE_SHUTDOWN, world, why, UPDATE)


def _has_baseline(service: Service, tasks: Iterable[Task], world: World, decision: Decision) -> bool:
    """Whether there is a replica of another version to compare with."""
    # A service that is waking up or starting gets its replicas in this decision.
    created = (task for group in decision.groups for task in group.create)
    replicas = (task for task in chain(tasks, created) if is_replica(task) and is_wanted(task))
    return any(world.is_outdated(service, task) for task in replicas)


def _first_failed(service: Service, canaries: list[Task], usual: float, world: World) -> Task | None:
    """Return a canary that has failed. An exit with 0, or after the service's usual run, counts only if it is early."""
    for task in canaries:
        has_run_as_usual = is_terminal(task) and (ran_for(task) or 0.0) >= usual
        is_by_design = classify(task) is Phase.COMPLETED or has_run_as_usual
        period = max(UpdatePlan.of(service).trial, MONITOR_SECONDS) if is_by_design else math.inf
        if monitor(task, period, world.now, since=0.0).result is Result.FAILED:
            return task
    return None


def _run_step(service: Service, live: list[Task], needed: int, world: World, decision: Decision) -> Service:
    """Wait until the needed canaries are ready, and then count requests for as long as one of them is."""
    ready = [task for task in live if _is_ready(task, world)]
    if len(ready) < (1 if service.gate.HasField("counted_since") else needed):
        return _wait_for_tasks(service, [task for task in live if task not in ready], world, decision)
    return _count_requests(service, ready, world, decision)


def _is_open_for_canaries(service: Service) -> bool:
    return service.gate.stage == Gate.STAGE_CANARY and not update_status.has_failed(service)


def _is_of_use(service: Service, task: Task, world: World) -> bool:
    return not has_ended(task, world) and not world.is_outdated(service, task)


def _is_ready(task: Task, world: World) -> bool:
    return may_get_traffic(task) and is_node_ready(world.node(task.node_id))


def _start(service: Service, live: list[Task], needed: int, world: World, decision: Decision) -> None:
    """Create the missing canaries, and route requests to the canaries that have started."""
    free = (slot for slot in count(CANARY_SLOTS + 1) if not world.in_slot(service.id, slot))
    for slot in islice(free, max(0, needed - len(live))):
        task = new_slot_task(service, slot, world, TaskState.TASK_STATE_RUNNING, why="tries the new version", by=UPDATE)
        task.gate_attempt, task.on_trial, task.measured = service.gate.attempt, True, False
        decision.groups.append(Group(service.id, create=[task]))
    for task in live:
        if task.node_id and not is_node_ready(world.node(task.node_id)):
            decision.wake(world.now + _RECHECK_INTERVAL)
        if task.on_trial and decision.has_started(task, UpdatePlan.of(service).trial, world):
            decision.groups.append(Group(service.id, update=[with_traffic(task, world.now)]))


def _wait_for_tasks(service: Service, starting: list[Task], world: World, decision: Decision) -> Service:
    gate, plan = service.gate, UpdatePlan.of(service)
    if not gate.HasField("counted_since"):
        service = gate_status.telling(service, f"{_step(service)}: its tasks start", world.now)
    if not starting or update_status.is_paused(service):
        return service
    # Measure from the newest task, so that the replacement of a lost canary gets the full deadline.
    last = max(starting, key=lambda task: creation_order(task.meta))
    since = max(seconds(gate.since), seconds(last.meta.created_at))
    since = max(since, *(seconds(task.download_advanced_at) for task in starting))
    if not last.on_trial and (node := world.node(last.node_id)) is not None and not is_node_ready(node):
        # The task was ready before, and its node's daemon may only be restarting. Measure from the disconnect.
        since = max(since, seconds(node.status.since))
    if last.status.container.listen_timed_out and is_started_and_healthy(last):
        since = max(since, ran_since(last))
    if is_paced_by_ports(last) or not is_overdue(service, since, plan.deadline + plan.trial, world, decision):
        return service
    note = "its node has not confirmed that it runs" if is_asked(last) else last.status.error or last.status.message
    failure = quoting_task(f"{name_of(last)} was not ready within {duration(plan.deadline)}: {note}", last)
    if awaits_ports(last) or has_closed_ports(last):
        failure += port_hint(last, world.tables.tasks.by("service", service.id))
    return failed(service, failure, last.id, world)


def _count_requests(service: Service, ready: list[Task], world: World, decision: Decision) -> Service:
    step, name = service.spec.canary.steps[service.gate.step], service.spec.annotations.name
    time = step.duration.ToNanoseconds() / 1e9
    if not service.gate.HasField("counted_since"):
        service = _with_share(service, step.percent, world.now)
    until = f"for {duration(time)}" if time else f"until: flota service promote {shell_words(name)}"
    service = gate_status.telling(service, f"{_step(service)} gets {step.percent} % of the requests {until}", world.now)
    if not time or update_status.is_paused(service):
        return service
    end = max(seconds(service.gate.counted_since), world.tables.waits_restart_at) + time
    if not decision.has_passed(end, world):
        return service
    unconfirmed = [task for task in ready if not decision.has_confirmation(task, end, world)]
    if not unconfirmed:
        return _end_step(service, ready[0].id, world)
    if is_overdue(service, end, UpdatePlan.of(service).deadline, world, decision):
        task = unconfirmed[0]
        return failed(service, f"{name_of(task)} was not confirmed as running by its node", task.id, world)
    return service


def _with_share(service: Service, percent: int, now: float) -> Service:
    changed = copy.deepcopy(service)
    changed.gate.percent = percent
    changed.gate.counted_since.CopyFrom(timestamp(now))
    changed.gate.ClearField("canary")
    changed.gate.ClearField("baseline")
    return changed


def _end_step(service: Service, task_id: str, world: World) -> Service:
    gate, config = service.gate, service.spec.canary
    if fault := fault_of(gate, config, at_end=True):
        return failed(service, f"the canary is worse: {fault}", task_id, world)
    verdict = f"{_step(service)} passed: {comparison(gate)}"
    if gate.canary.requests < min_requests(config):
        counts = f"{gate.canary.requests:,} of {min_requests(config):,}"
        verdict = f"too few requests to judge the canary: {counts}"
        if config.too_few != CanaryConfig.TOO_FEW_CONTINUE:
            roll_back = config.too_few == CanaryConfig.TOO_FEW_ROLLBACK
            return failed(service, verdict, "", world, RolloutCause.ROLLOUT_CAUSE_NEEDS_PROMOTION, roll_back=roll_back)
    return gate_status.at_step(service, gate.step + 1, verdict, world.now)


def _step(service: Service) -> str:
    steps = len(service.spec.canary.steps)
    return f"step {service.gate.step + 1} of {steps} of the canary" if steps > 1 else "the canary"
