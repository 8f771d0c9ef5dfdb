"""The admission rules that keep a change from losing, splitting or corrupting data."""

import asyncio
from collections.abc import Iterator

from flota.manager.access.permissions import is_admin
from flota.manager.homes.placement import shared_volumes
from flota.manager.homes.preflight import failovers, missing_sources, project_folders
from flota.manager.homes.preflight.external_volumes import judge as judge_external_volumes
from flota.manager.homes.preflight.source_survey import Survey
from flota.manager.operations.admission.image_volumes import (
    FilesAtRisk,
    check_files_kept,
    check_may_prune,
    check_may_renew,
    check_may_scale,
    keep_digest,
)
from flota.manager.operations.admission.left_volumes import check_deploy
from flota.manager.operations.admission.proposal import (
    Proposal,
    ServiceRefused,
    ShownInPlan,
    each_removed,
    each_written,
    whole,
)
from flota.manager.operations.admission.volumes import check_volume_options
from flota.rpc.errors import FailedPrecondition
from flota.specs.findings import Finding
from flota.specs.volumes.claims import claims_of
from flota.stacks.orphaned_data import OrphanedData, orphaned_data
from flota.stacks.records import CONVERGED
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import ProjectPaths
from flota.v1.types_pb2 import TaskState


@whole
async def external_volumes(proposal: Proposal) -> None:
    """Refuse a new mount of an external volume that exists nowhere. A stack's revision lists all missing ones."""
    op, files = proposal.op, proposal.files
    if files is None:
        before = [change.before.spec for change in proposal.changes if change.before is not None]
        after = [change.after.spec for change in proposal.changes if change.after is not None]
    else:
        before = [service.spec for service in files.state.services.values()]
        before += [spec for revision in files.last.revisions for spec in revision.services]
        after = list(files.stack.services)
    verdict = await judge_external_volumes(after, before, proposal.tx, op.volumes_on, op.may_have_backup)
    if files is not None:
        files.stack.unapplied |= verdict.entries
    if verdict.refusal:
        raise ShownInPlan(verdict.refusal)


@whole
async def project_sources(proposal: Proposal) -> None:
    """Refuse a new bind mount of a project's missing path, unless it is a folder that a node can create."""
    tx, op, files = proposal.tx, proposal.op, proposal.files
    assert files is not None
    # Only an admin may learn about the nodes' paths, or create one. Others may add no bind mount.
    if op.check_task is None or not is_admin(op.caller_in(tx)):
        return
    stack, survey = files.stack, Survey(tx, op.check_task)
    project = stack.project_paths or ProjectPaths()
    verdict = await project_folders.judge(stack.services, project, survey)
    refusals = verdict.refusals
    if not refusals:
        # The nodes have changed since the client asked, or the image's platforms exclude some.
        refusals += [
            f"no node that may run {name} has {path} or its project: deploy again, or add --ship-files"
            for name, path in verdict.replaced
        ]
    stack.new_folders = verdict.new_folders
    if refusals:
        raise ShownInPlan("; ".join(refusals))


@whole
async def absolute_sources(proposal: Proposal) -> None:
    """Refuse a new bind mount of another missing path, in the services that the plan writes."""
    tx, op, stack = proposal.tx, proposal.op, proposal.stack
    assert stack is not None
    if not stack.requires_sources or op.check_task is None or not is_admin(op.caller_in(tx)):
        return
    written = {after.spec.annotations.name for _, after in proposal.changes if after is not None}
    of_project = {path.source for path in (stack.project_paths or ProjectPaths()).paths}
    if why := await missing_sources.refusal(stack.services, written, of_project, Survey(tx, op.check_task)):
        raise ShownInPlan(why)


@each_removed
def pruned_files(proposal: Proposal, service: Service) -> None:
    check_may_prune(proposal.tx, service)


@each_written
def lost_writers(proposal: Proposal, before: Service | None, after: Service) -> None:
    """Refuse a new service that would write to the storage of one that the file has lost."""
    if before is None and (why := proposal.lost.refusal(after)):
        raise ServiceRefused.of(after, why)


@whole
async def left_data(proposal: Proposal) -> None:
    """Refuse a plan that would orphan a mount's data, if a remedy exists. Warn of other such plans."""
    for orphan in await _warn_of_orphans(proposal):
        if orphan.remedy:
            raise FailedPrecondition(f"{orphan.change}: {orphan.remedy}")


@whole
async def left_volumes(proposal: Proposal) -> None:
    """Refuse a file that drops or swaps a volume with data. Docker's client shows no renaming."""
    pruned = [before for before, after in proposal.changes if before is not None and after is None]
    await check_deploy(proposal.tx, proposal.changes, [*pruned, *proposal.lost.services], proposal.op)


@whole
async def warn_of_left_data(proposal: Proposal) -> None:
    await _warn_of_orphans(proposal)


async def _warn_of_orphans(proposal: Proposal) -> list[OrphanedData]:
    assert proposal.plan is not None
    tx, (plan, state) = proposal.tx, proposal.plan
    tasks = {name: tx.tasks.by("service", service.id) for name, service in state.services.items()}
    nodes = list(tx.nodes)
    # The history of tasks is short, so rejected tasks alone do not prove that a service never ran.
    has_run = any(one.outcome == CONVERGED for one in tx.stack_revisions.by("stack", plan.stack))

    def never_ran(name: str) -> bool:
        states = {task.status.state for task in tasks[name] if task.status.state >= TaskState.TASK_STATE_STARTING}
        return not has_run and states == {TaskState.TASK_STATE_REJECTED}

    def work() -> list[OrphanedData]:
        live = {name: service.spec for name, service in state.services.items()}
        after = (live.get(step.name) if step.untouched else step.spec for step in plan.steps)
        wanted = [spec for spec in after if isinstance(spec, ServiceSpec)]
        volumes = {volume.name for node in nodes for volume in node.description.volumes}
        return list(orphaned_data(plan.stack, wanted, live, volumes, set(filter(never_ran, live))))

    orphans = await asyncio.to_thread(work)
    proposal.warnings.extend(Finding(orphan.change) for orphan in orphans)
    return orphans


@whole
async def undone_files(proposal: Proposal) -> None:
    """Refuse to undo what a `stack sync` could not undo either, because a removal or a replica would lose files."""
    try:
        for before, after in proposal.changes:
            if before is not None and after is None:
                check_may_prune(proposal.tx, before)
            elif before is not None and after is not None:
                check_may_scale(proposal.tx, before, after.spec)
            await asyncio.sleep(0)
    except FilesAtRisk as error:
        raise ShownInPlan(str(error)) from None


@whole
async def possible_failovers(proposal: Proposal) -> None:
    """Refuse a service that could never fail over to the copy of its volume."""
    tx, op = proposal.tx, proposal.op
    # Only an admin may learn about the nodes' paths, or add a bind mount.
    check = op.check_task if is_admin(op.caller_in(tx)) else None
    changed = [change.after.spec for change in proposal.changes if change.after is not None]
    for before, after in proposal.changes:
        if after is not None and claims_of(after).volumes:
            if why := await failovers.refusal(before.spec if before else None, after.spec, changed, tx, check):
                raise ServiceRefused.of(after, why)
            await asyncio.sleep(0)


@each_written
def volume_options(proposal: Proposal, before: Service | None, after: Service) -> None:
    if before is not None:
        check_volume_options(proposal.tx, after.spec, before)


def moved_tags(proposal: Proposal) -> Iterator[None]:
    """Keep the running digest in a deploy's spec, with a warning, where `kept_files` would refuse its moved tag."""
    if (files := proposal.files) is None:
        pairs = [(before, after.spec) for before, after in proposal.changes if after is not None]
    else:
        pairs = [(files.state.services.get(spec.annotations.name), spec) for spec in files.stack.services]
    for before, spec in pairs:
        if before is not None and "@" in spec.task.container.image:
            proposal.warnings.extend(keep_digest(proposal.tx, before, spec))
            yield


@each_written
def kept_files(proposal: Proposal, before: Service | None, after: Service) -> None:
    if before is not None and proposal.origin.renews_volumes:
        check_may_renew(proposal.tx, before, after.spec)
    elif before is not None:
        check_files_kept(proposal.tx, before, after.spec)


@each_written
def split_volumes(proposal: Proposal, before: Service | None, after: Service) -> None:
    """Refuse replicas that would each write to their own node's volume. Any service of the change may tie them."""
    if why := shared_volumes.refusal(before, after, proposal.tx):
        raise ServiceRefused.of(after, why)
