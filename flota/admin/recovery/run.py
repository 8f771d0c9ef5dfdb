"""Runs a recovery from the plan to the final result, or continues an unfinished one."""

import io
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import BinaryIO

from google.protobuf.empty_pb2 import Empty

from flota.admin.recovery import decisions, steps
from flota.admin.recovery.backup_selection import full_name, untested
from flota.admin.recovery.catalog import Catalog
from flota.admin.recovery.evidence import missed_backups
from flota.admin.recovery.outcome import Outcome
from flota.admin.recovery.plan import STOP_OLD_SWARM, make_plan, obstacles, print_plan, signs_of_life
from flota.admin.recovery.restore_requests import restore_requests
from flota.admin.recovery.target_contents import Contents, catalog_of, read_contents, read_targets
from flota.base.wall_time import age_of, wall_time
from flota.client.session import Session
from flota.client.text.formatting import seconds_of, since
from flota.specs.messages.command_lines import shell_words
from flota.specs.recovery import is_unfinished
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.questions import confirmed
from flota.v1.backups_pb2 import BackupRepository, PlanRecoveryRequest, StartRecoveredServicesRequest
from flota.v1.control_pb2 import GetClusterRequest, ListServicesRequest
from flota.v1.local_pb2 import InfoResponse, RestoreRequest
from flota.v1.objects_pb2 import NodeDescription
from flota.v1.recovery_pb2 import Recovery
from flota.v1.types_pb2 import NodeRole

_DRILL = (
    "A drill starts the services with their real secrets. flota does not act on anything outside this swarm, "
    "but it cannot keep your programs from doing so."
)
_START_OVER = "run `flota swarm leave --force` and remove its volumes to start over"
# An unfinished drill can be continued for this many seconds after its start.
_DRILL_LIFETIME = 24 * 3600.0


@dataclass(frozen=True)
class Request:
    """The options of `flota recover`. `access` is None without a URL."""

    access: BackupRepository | None
    options: RestoreRequest.Options
    unlock_key_file: BinaryIO | None
    backup_id: str
    target: str
    nodes: Sequence[str]
    volumes: Mapping[str, Sequence[str]]
    drill: bool
    dry_run: bool
    force: bool
    stall_timeout: float | None
    form: str | None = None
    without_targets: Sequence[str] = ()


async def recover(session: Session, request: Request) -> None:
    """Run the recovery. Raises CommandFailed unless everything is restored; also ResticError and FlotaError."""
    session.require_one_node()
    began, info = time.monotonic(), await session.info()
    is_new = info.state == InfoResponse.STATE_INACTIVE or request.dry_run
    targets = await (_begin(session, request, info.description) if is_new else _resume(session, request, info))
    if request.dry_run:
        return
    cluster_id = (await session.info()).cluster_id
    catalog = catalog_of(targets, cluster_id)
    recovery = await steps.replace_nodes(session, request.stall_timeout)
    for rule in recovery.ignored:
        echo(f"The drill ignores {rule}.")
    recovery = await decisions.settle(session, recovery, catalog, may_ask=sys.stdin.isatty() and not request.force)
    access = (await session.recoveries.GetRecoveryTargets(Empty())).targets
    missing_images = await steps.load_images(session, access[recovery.state_target or recovery.target], recovery)
    failures = [f"image {reference}: {why}" for reference, why in missing_images.items()]
    failures += await steps.restore_volumes(session, recovery)
    if not (recovery.drill or recovery.started):
        await _warn_of_new_backups(access[recovery.target], targets[recovery.target], cluster_id)
    await session.recoveries.StartRecoveredServices(StartRecoveredServicesRequest(missing_images=missing_images))
    echo("Waiting for the services.")
    await _conclude(session, recovery, failures, request.stall_timeout, began)


async def _begin(session: Session, request: Request, own: NodeDescription) -> dict[str, Contents]:
    """Show the plan and, except in a dry run, restore the swarm's state. Return the contents of its targets."""
    if (access := request.access) is None:
        raise BadFlag("URL and --password-file are needed, except to continue a recovery")
    plan = await make_plan(
        access, request.backup_id, request.target, request.unlock_key_file, request.volumes, request.drill
    )
    recovery = plan.recovery
    if not request.drill and (
        sign := await signs_of_life(access, plan.targets[recovery.target], plan.state.cluster.id)
    ):
        plan.warnings.append(f"the old swarm may still be running: {sign}. {STOP_OLD_SWARM}")
    awaited = steps.node_mapping(recovery, request.nodes, [])
    for lost in recovery.nodes:
        lost.awaited_hostname = awaited.get(lost.id, "")
    mapping = steps.planned_mapping(recovery, request.nodes, own.hostname)
    plan.warnings.extend(obstacles(plan, mapping, own))
    print_plan(plan, mapping, request.form)
    missed = missed_backups(plan.state, recovery, plan.catalog, is_state_chosen=bool(request.backup_id))
    if unaccepted := sorted(missed.keys() - {*request.without_targets}):
        why = "; ".join(f"target {name} cannot be read, and may have {missed[name]}" for name in unaccepted)
        remedy = shell_words(*(word for name in unaccepted for word in ("--without-target", name)))
        why += f": restore access, or accept the backups in this plan with {remedy}"
        if not request.dry_run:
            raise CommandFailed(why)
        echo(f"Warning: the recovery would stop, because {why}", err=True)
    if request.dry_run:
        return plan.targets
    warning = _DRILL if request.drill else "This machine becomes the swarm's only manager. No lost node can return."
    if not confirmed(warning, request.force):
        raise CommandFailed("nothing was changed")
    recovery.began_at.FromSeconds(int(wall_time()))
    options = RestoreRequest.Options(unlock_key=plan.unlock_key, recovery=recovery)
    options.MergeFrom(request.options)
    await session.local.Restore(restore_requests(options, io.BytesIO(plan.file)))
    await session.recoveries.PlanRecovery(PlanRecoveryRequest(access=access))
    echo(f"The swarm's state is restored, and {own.hostname} is its manager.")
    return plan.targets


async def _resume(session: Session, request: Request, info: InfoResponse) -> dict[str, Contents]:
    """Add the request's options to the stored recovery. Return the contents of the swarm's targets."""
    recovery = await _stored(session, info, request)
    awaited = steps.node_mapping(recovery, request.nodes, [])
    stored = (await session.recoveries.GetRecoveryTargets(Empty())).targets
    access = request.access or stored[recovery.target]
    expected = {one.volume.name for one in recovery.volumes}
    contents = await read_contents(access, expected)
    if not any(one.cluster_id == info.cluster_id for one in contents.swarm):
        raise CommandFailed(f"{access.url} has no backup of swarm {info.cluster_id}, which is being recovered")
    targets = await read_targets(stored, {recovery.target: contents}, expected)
    catalog = catalog_of(targets, info.cluster_id)
    if recovery.drill and (why := why_outdated(recovery, catalog)):
        raise CommandFailed(f"this drill cannot be continued, because {why}: {_START_OVER}")
    choices = decisions.changes(recovery, catalog, request.volumes) if request.volumes else {}
    await session.recoveries.PlanRecovery(PlanRecoveryRequest(access=request.access, awaited=awaited, choices=choices))
    echo(f"Continuing the {'drill' if recovery.drill else 'recovery'} from backup {recovery.backup_id[:8]}.")
    return targets


def why_outdated(drill: Recovery, catalog: Catalog) -> str:
    """Return why the restores of an unfinished drill say nothing about today's backups, or ""."""
    if age_of(seconds_of(drill.began_at)) > _DRILL_LIFETIME:
        return "it began more than a day ago"
    for volume in (one for one in drill.volumes if one.done and one.snapshot_id):
        if (restored := catalog.chosen(volume)) is None:
            return f"the backup of volume {volume.volume.name} that it has restored is gone"
        newest = catalog.backups[volume.volume.name][-1].snapshot
        if volume.automatic and newest != restored and seconds_of(newest.time) > seconds_of(drill.began_at):
            return f"volume {volume.volume.name} has a newer backup than the one that it has restored"
    return ""


async def _stored(session: Session, info: InfoResponse, request: Request) -> Recovery:
    """Return this swarm's unfinished recovery. Raises CommandFailed if it has none, or the request is for another."""
    if info.state == InfoResponse.STATE_LOCKED:
        raise CommandFailed("this manager is locked: run `flota swarm unlock` first")
    is_manager = info.role == NodeRole.NODE_ROLE_MANAGER
    recovery = (await session.control.GetCluster(GetClusterRequest())).cluster.recovery if is_manager else Recovery()
    if not recovery.backup_id:
        raise CommandFailed("this machine is already part of a swarm: use one that is in none")
    if not is_unfinished(recovery, (await session.control.ListServices(ListServicesRequest())).services):
        finished = f"finished {since(recovery.finished_at).lower()}" if recovery.finished_at.seconds else "has finished"
        if recovery.drill:
            raise CommandFailed(f"this swarm is a drill that {finished}: {_START_OVER}")
        raise CommandFailed(f"this machine is part of a swarm whose recovery {finished}: use one that is in none")
    if recovery.drill and not request.drill and request.access is not None:
        raise CommandFailed(f"this swarm is a drill: add --drill to continue it, or {_START_OVER}")
    if request.drill and not recovery.drill:
        raise CommandFailed("this swarm is a real recovery: leave out --drill to continue it")
    if not recovery.backup_id.startswith(request.backup_id):
        raise CommandFailed(f"this swarm was restored from backup {recovery.backup_id[:8]}: {_START_OVER}")
    return recovery


async def _warn_of_new_backups(access: BackupRepository, before: Contents, cluster_id: str) -> None:
    """Warn of new backups at the target. The old swarm wrote them, because this swarm's backups are suspended."""
    known = {one.id for one in before.snapshots()}
    now = await read_contents(access, before.volumes)
    known |= {one.id for name in before.errors for one in now.volumes.get(name, ())}
    if nodes := sorted({one.node for one in now.snapshots() if one.cluster_id == cluster_id and one.id not in known}):
        text = f"the old swarm is still running: {', '.join(nodes)} wrote to the target during this recovery"
        echo(f"Warning: {text}. {STOP_OLD_SWARM}", err=True)


async def _conclude(
    session: Session, recovery: Recovery, failures: list[str], stall_timeout: float | None, began: float
) -> None:
    outcome = Outcome(recovery, stall_timeout)
    await outcome.wait(session)
    for name, why in sorted(outcome.skipped.items()):
        if why:
            echo(f"Service {name} is not tested: {why}.")
    for name, why in sorted(outcome.ended_jobs.items()):
        echo(f"Warning: job {name} is not run again: {why}", err=True)
    for volume in untested(recovery) if recovery.drill else ():
        echo(f"Volume {full_name(volume, recovery)} is not tested: it was not restored from a backup.")
    running = f"{len(outcome.running)} service{'s run' if len(outcome.running) != 1 else ' runs'}"
    failures = failures + [f"service {name}: {why}" for name, why in sorted(outcome.failed.items())]
    failures += [
        f"service {name} may not fit the restored data: {why}" for name, why in sorted(outcome.failed_reruns.items())
    ]
    if failures := failures or await outcome.open_problems(session):
        echo(f"{running}.")
        steps.fail(failures)
    await session.recoveries.FinishRecovery(Empty())
    verdict = "The drill has passed" if recovery.drill else "The swarm is recovered"
    echo(f"{verdict} after {time.monotonic() - began:.0f} s: {running}.")
