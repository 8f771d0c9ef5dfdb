"""Runs a recovery from the plan to the final result, or resumes an interrupted one."""

import io
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn, TextIO

import click

from flota.cli.arguments.options import confirmed
from flota.cli.commands.backup import restore_requests
from flota.cli.failures import CommandFailed
from flota.cli.recovery import steps
from flota.cli.recovery.outcome import Outcome
from flota.cli.recovery.plan import STOP_OLD_SWARM, make_plan, obstacles, print_plan, signs_of_life
from flota.cli.recovery.target_contents import Contents, read_contents
from flota.client.session import Session
from flota.v1 import features
from flota.v1.backups_pb2 import BackupRepository, PlanRecoveryRequest, StartRecoveredServicesRequest
from flota.v1.control_pb2 import GetClusterRequest
from flota.v1.local_pb2 import InfoResponse, RestoreRequest
from flota.v1.objects_pb2 import Node, NodeDescription
from flota.v1.recovery_pb2 import Recovery
from flota.v1.types_pb2 import NodeRole

_DRILL = (
    "A drill starts the services with their real secrets. flota does not act on anything outside this swarm, "
    "but it cannot keep your programs from doing so."
)


@dataclass(frozen=True)
class Request:
    """The options of `flota recover`."""

    access: BackupRepository
    options: RestoreRequest.Options
    unlock_key_file: TextIO | None
    backup_id: str
    target: str
    nodes: Sequence[str]
    volumes: Mapping[str, Sequence[str]]
    drill: bool
    dry_run: bool
    force: bool
    stall_timeout: float | None


async def recover(session: Session, request: Request) -> None:
    """Run the recovery. Raises CommandFailed unless everything is restored; also ResticError and FlotaError."""
    session.require_one_node()
    info = await session.info()
    if not features.supports(Node(description=info.description), features.RECOVERY):
        raise CommandFailed(f"the daemon runs flota {info.version}, which cannot recover a swarm: upgrade it")
    is_new = info.state == InfoResponse.STATE_INACTIVE
    stored = None if is_new or request.dry_run else await _stored(session, info, request)
    began, contents = time.monotonic(), await read_contents(request.access)
    if stored is None:
        if not await _begin(session, request, contents, info.description):
            return
    elif not any(one.cluster_id == info.cluster_id for one in contents.swarm):
        raise CommandFailed(f"{request.access.url} has no backup of swarm {info.cluster_id}, which is being recovered")
    else:
        click.echo(f"Continuing the recovery from backup {stored.backup_id[:8]}.")
    cluster_id = (await session.info()).cluster_id
    recovery = await session.recoveries.PlanRecovery(PlanRecoveryRequest(access=request.access))
    if stored is not None:
        recovery = await steps.choose_again(session, recovery, request.volumes, cluster_id)
    if failures := await steps.replace_nodes(session, recovery, request.nodes, request.stall_timeout):
        _fail(failures)
    missing_images = await steps.load_images(session, request.access, recovery)
    failures = [f"image {reference}: {why}" for reference, why in missing_images.items()]
    failures += await steps.restore_volumes(session, recovery, request.volumes)
    if not (recovery.drill or recovery.started):
        await _warn_of_new_backups(request.access, contents, cluster_id)
    start = StartRecoveredServicesRequest(missing_images=missing_images)
    recovery = await session.recoveries.StartRecoveredServices(start)
    click.echo("Waiting for the services.")
    await _conclude(session, recovery, failures, request.stall_timeout, began)


async def _stored(session: Session, info: InfoResponse, request: Request) -> Recovery:
    """Return the recovery that created this machine's swarm. Raises CommandFailed if the request is for another."""
    if info.state == InfoResponse.STATE_LOCKED:
        raise CommandFailed("this manager is locked: run `flota swarm unlock` first")
    is_manager = info.role == NodeRole.NODE_ROLE_MANAGER
    recovery = (await session.control.GetCluster(GetClusterRequest())).cluster.recovery if is_manager else Recovery()
    start_over = "run `flota swarm leave --force` and remove its volumes to start over"
    if not recovery.backup_id:
        raise CommandFailed("this machine is already part of a swarm: use one that is in none")
    if recovery.drill and not request.drill:
        raise CommandFailed(f"this swarm is a drill: add --drill to continue it, or {start_over}")
    if request.drill and not recovery.drill:
        raise CommandFailed("this swarm is a real recovery: leave out --drill to continue it")
    if not recovery.backup_id.startswith(request.backup_id):
        raise CommandFailed(f"this swarm was restored from backup {recovery.backup_id[:8]}: {start_over}")
    return recovery


async def _begin(session: Session, request: Request, contents: Contents, own: NodeDescription) -> bool:
    """Show the plan and restore the swarm's state. Return False for a dry run."""
    access, hostname = request.access, own.hostname
    plan = await make_plan(
        access, contents, request.backup_id, request.target, request.unlock_key_file, request.volumes
    )
    plan.recovery.drill = request.drill
    if not request.drill and (sign := await signs_of_life(access, contents, plan.state.cluster.id)):
        plan.warnings.append(f"the old swarm may still be running: {sign}. {STOP_OLD_SWARM}")
    mapping = steps.planned_mapping(plan.recovery, request.nodes, hostname)
    plan.warnings.extend(obstacles(plan, mapping, own))
    print_plan(plan, mapping)
    if request.dry_run:
        return False
    warning = _DRILL if request.drill else "This machine becomes the swarm's only manager. No lost node can return."
    if not confirmed(warning, request.force):
        raise CommandFailed("nothing was changed")
    options = RestoreRequest.Options(unlock_key=plan.unlock_key, recovery=plan.recovery)
    options.MergeFrom(request.options)
    await session.local.Restore(restore_requests(options, io.BytesIO(plan.file)))
    click.echo(f"The swarm's state is restored, and {hostname} is its manager.")
    return True


async def _warn_of_new_backups(access: BackupRepository, before: Contents, cluster_id: str) -> None:
    """Warn of backups written during the recovery. This swarm's are still suspended, so the old swarm wrote them."""
    known = {one.id for one in before.snapshots()}
    now = await read_contents(access)
    known |= {one.id for name in before.errors for one in now.volumes.get(name, ())}
    if nodes := sorted({one.node for one in now.snapshots() if one.cluster_id == cluster_id and one.id not in known}):
        text = f"the old swarm is still running: {', '.join(nodes)} wrote to the target during this recovery"
        click.echo(f"Warning: {text}. {STOP_OLD_SWARM}", err=True)


async def _conclude(
    session: Session, recovery: Recovery, failures: list[str], stall_timeout: float | None, began: float
) -> None:
    outcome = Outcome(recovery, stall_timeout)
    await outcome.wait(session)
    for name, why in sorted(outcome.skipped.items()):
        if why:
            click.echo(f"Service {name} is not tested: {why}.")
    running = f"{len(outcome.running)} service{'s run' if len(outcome.running) != 1 else ' runs'}"
    if failures := failures + [f"service {name}: {why}" for name, why in sorted(outcome.failed.items())]:
        click.echo(f"{running}.")
        _fail(failures)
    verdict = "The drill has passed" if recovery.drill else "The swarm is recovered"
    click.echo(f"{verdict} after {time.monotonic() - began:.0f} s: {running}.")


def _fail(failures: Sequence[str]) -> NoReturn:
    lines = "".join(f"\n  {failure}" for failure in failures)
    raise CommandFailed(f"the recovery is incomplete:{lines}\nRemove the causes, and run the command again.")
