"""Runs a release command or an awaited job again after a recovery (flota/specs/stacks/reruns.py). Pure.

The version has passed its gate before, so a failure neither pauses nor rolls back anything: the service starts.
"""

import copy

from flota.manager.clocks.clock import seconds
from flota.manager.operations.changes import Group
from flota.manager.operations.updates.decision_log import UPDATE, note
from flota.manager.orchestrator.model.decisions import Decision, World
from flota.manager.orchestrator.rollout import dependencies, release_command
from flota.manager.orchestrator.update.verdicts import is_overdue
from flota.manager.store import ReadTables
from flota.specs.defaults import UPDATE_DEADLINE_SECONDS
from flota.specs.rollout.slots import Goal, is_met, survey
from flota.specs.rollout.status import FAILURES
from flota.specs.services.hooks import has_release_task
from flota.specs.services.service_tasks import is_job, reason, was_stopped_with_its_service
from flota.specs.stacks.reruns import is_pending, rerun_of
from flota.specs.task_states import RELEASE_SLOT
from flota.v1.objects_pb2 import Service
from flota.v1.releases_pb2 import Gate
from flota.v1.types_pb2 import TaskState


def decide(service: Service, world: World, decision: Decision) -> str:
    """Add the rerun's next step to `decision`, and return what the service's tasks wait for."""
    if (rerun := rerun_of(service)) is None or _has_succeeded(service, world):
        changed = copy.deepcopy(service)
        changed.ClearField("rerun")
        decision.groups.append(Group(service.id, update=[changed]))
        return ""
    is_job_run = rerun.HasField("job_run")
    # A new version runs its own release command. If it is rolled back instead, the rerun follows.
    if rerun.failure or (not is_job_run and service.gate.stage == Gate.STAGE_RELEASE):
        return ""
    if not (dependencies.has_begun(service, world.tables) if is_job_run else rerun.task_id):
        name = next((name for name in rerun.data_services if _is_starting(name, world.tables)), "")
        if name and not _is_late(service, seconds(rerun.since), world, decision):
            return f"service {name}, which has restored data"
    if failure := (_job_failure if is_job_run else _run_release_command)(service, world, decision):
        changed = copy.deepcopy(service)
        changed.rerun.failure = failure
        note(changed, UPDATE, f"after the recovery, {failure}", world.now)
        decision.groups.append(Group(service.id, update=[changed]))
    return "" if is_job_run else "its release command, which runs again on the restored data"


def _has_succeeded(service: Service, world: World) -> bool:
    if service.rerun.HasField("job_run"):
        tasks = world.tables.tasks.by("service", service.id)
        return is_met(service, survey(service, tasks, world.tables.nodes), Goal.COMPLETED)
    # The tasks of the lost swarm have no node.
    own = (task for task in world.in_slot(service.id, RELEASE_SLOT) if world.node(task.node_id) is not None)
    return not has_release_task(service.spec) or any(task.status.state == TaskState.TASK_STATE_COMPLETE for task in own)


def _is_starting(name: str, tables: ReadTables) -> bool:
    """Whether the service is not ready yet, has not failed, and does not itself wait for a rerun."""
    other = tables.services.by_name(name)
    if other is None or is_job(other) or _awaits_rerun(other, tables):
        return False
    surveyed = survey(other, tables.tasks.by("service", other.id), tables.nodes)
    has_failed = any(slot.cause in FAILURES for slot in surveyed.slots)
    return not (other.spec.stopped or has_failed or is_met(other, surveyed, Goal.HEALTHY))


def _awaits_rerun(service: Service, tables: ReadTables) -> bool:
    """Whether the service, or one that it depends on directly or indirectly, has a pending rerun."""
    found, names = [service], {service.spec.annotations.name}
    for one in found:
        new = {dependency.service for dependency in one.spec.depends_on} - names
        names |= new
        found += filter(None, map(tables.services.by_name, sorted(new)))
    return any(map(is_pending, found))


def _is_late(service: Service, since: float, world: World, decision: Decision) -> bool:
    return is_overdue(service, since, UPDATE_DEADLINE_SECONDS, world, decision)


def _job_failure(job: Service, world: World, decision: Decision) -> str:
    for slot in survey(job, world.tables.tasks.by("service", job.id), world.tables.nodes).slots:
        if slot.cause in FAILURES:
            return f"the job failed: {reason(slot.failed or slot.task)}"
        if slot.cause and _is_late(job, seconds(slot.task.meta.created_at), world, decision):
            return f"the job cannot run: {reason(slot.task)}"
    return ""


def _run_release_command(service: Service, world: World, decision: Decision) -> str:
    """Start the command, or return why it has failed."""
    task = world.tables.tasks.get(service.rerun.task_id)
    if task is not None and not was_stopped_with_its_service(task):
        fault = release_command.fault_of(service, task, world, decision)
        return fault and f"the release command {fault}"
    if release_command.is_slot_free(service, world):
        changed, task = copy.deepcopy(service), release_command.new_task(service, world)
        changed.rerun.task_id = task.id
        decision.groups.append(Group(service.id, update=[changed], create=[task]))
    elif _is_late(service, seconds(service.rerun.since), world, decision):
        return "the previous release command has not ended"
    return ""
