"""`flota volume backup`: saves volumes with restic, and lists, tests and restores their backups.

`flota volume verify` runs the same test on a copy.
"""

from collections.abc import Sequence

import click

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import (
    data_format_option,
    filter_option,
    force_option,
    format_option,
    quiet_option,
    result_format_option,
    wait_limit_option,
)
from flota.cli.groups import Command, Group
from flota.cli.volumes import backups
from flota.cli.volumes.options import node_option
from flota.client import lookup
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import BadFlag
from flota.terminal.output.backups import described
from flota.terminal.output.screen import echo
from flota.terminal.questions import confirmed
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.outcome import FollowOptions
lazy from flota.cli.service.scalars import read_flag
lazy from flota.specs.syntax.units import duration_message, parse_duration
lazy from flota.specs.task_states import is_terminal
lazy from flota.terminal.interrupts import wait_limit
lazy from flota.v1.backups_pb2 import (
    BackupLocation,
    BackUpRequest,
    RestoreVolumeRequest,
    RestoreVolumeResponse,
    UndoRestoreRequest,
    VerifyRequest,
)
lazy from flota.v1.control_pb2 import ListServicesRequest
lazy from flota.v1.specs_pb2 import BackupPlan

_volume = click.argument("volume", shell_complete=completion.volumes)
_reader = node_option("Node that reads the target (default: the volume's).")

_paths = click.option(
    "--path", "paths", multiple=True, metavar="PATH", help="Only this file or directory, from the volume's root."
)


@click.group(cls=Group)
def backup() -> None:
    """Back up volumes to a directory, SFTP or S3, and restore them.

    `flota backup target create` defines the destination. A service's `--backup` flag sets the schedule.
    """


@backup.command(
    "create",
    examples=[
        "flota volume backup create --to offsite shop_db",
        "flota volume backup create --before 'PGUSER=postgres pg_dumpall >$PGDATA/dump.sql' shop_db",
    ],
)
@click.option(
    "--to", "target", default="", metavar="TARGET", help=backups.TARGET_HELP, shell_complete=completion.backup_targets
)
@node_option("Node of the volume, if several have one of this name.")
@click.option("--before", default="", metavar="COMMAND", help="Command to run in the volume's task first.")
@click.option("--after", default="", metavar="COMMAND", help="Command to run in the task after the files are read.")
@click.option("--pause", metavar="DURATION", help="Longest freeze of the volume's writers (default: 5s).")
@click.option("--live", is_flag=True, help="Read the files while they change: no freeze, and no consistent state.")
@backups.new_repository_option
@result_format_option
@_volume
@with_session
async def create(
    session: Session,
    volume: str,
    target: str,
    node: str,
    before: str,
    after: str,
    pause: str | None,
    live: bool,
    new_repository: bool,
    form: str | None,
) -> None:
    """Make a crash-consistent backup of VOLUME now. Its tasks keep running.

    Options default to those of the volume's backup plan. Retention never removes this backup. Volumes of the same task
    with the same target and schedule are backed up with it, under one freeze.
    """
    options = BackupPlan(before=before, after=after, live=live)
    if pause is not None:
        options.pause.CopyFrom(duration_message(read_flag("pause", parse_duration, pause)))
    location = await _location(session, target, volume, node)
    await backups.create(
        session, BackUpRequest(location=location, options=options, new_repository=new_repository), form
    )


@backup.command(
    "ls",
    examples=[
        "flota volume backup ls",
        "flota volume backup ls --from offsite shop_db",
        "flota volume backup ls --files --backup 4f1c09aa --path invoices shop_uploads",
    ],
)
@backups.from_option
@click.option("--files", is_flag=True, help="List the files in a backup of VOLUME.")
@click.option("--backup", "id", default="", metavar="ID", help="Backup whose files are listed (default: the newest).")
@_paths
@_reader
@filter_option(*dict.fromkeys((*backups.SNAPSHOT_FILTERS, *backups.STATUS_FILTERS)))
@format_option
@quiet_option()
@click.argument("volume", required=False, default="", shell_complete=completion.volumes)
@with_session
async def ls(
    session: Session,
    volume: str,
    target: str,
    files: bool,
    id: str,
    paths: tuple[str, ...],
    node: str,
    form: str | None,
    quiet: bool,
    filters: tuple[str, ...],
) -> None:
    """List the backups of VOLUME or the files in one, or without VOLUME the backup status of all volumes.

    --backup and --path imply --files.
    """
    if files or id or paths:
        if filters or not volume:
            raise BadFlag("--files, --backup and --path need VOLUME, and cannot be combined with --filter")
        await backups.print_files(session, await _location(session, target, volume, node), id, paths, form, quiet)
        return
    wanted = Filters(filters, backups.SNAPSHOT_FILTERS if volume else backups.STATUS_FILTERS)
    if volume:
        answer = await session.backups.ListBackups(await _location(session, target, volume, node))
        backups.print_snapshots(answer, form, quiet, wanted)
    else:
        node_id = (await lookup.node(session, node)).id if node else ""
        await backups.print_statuses(session, target, node_id, form, quiet, wanted)


@backup.command(
    "restore",
    examples=[
        "flota volume backup restore shop_db shop_db_restored",
        "flota volume backup restore --in-place --set shop_db",
        "flota volume backup restore --in-place --path invoices/1042.pdf shop_uploads",
        "flota volume backup restore --from offsite --backup 4f1c09aa --node w2 shop_db",
    ],
)
@backups.from_option
@click.option("--backup", "id", default="", metavar="ID", help="Backup to restore (default: the newest).")
@node_option("Node of the new volume (default: VOLUME's, else any).")
@click.option(
    "--set", "whole_set", is_flag=True, help="Also restore the volumes that were backed up together with VOLUME."
)
@click.option("--in-place", is_flag=True, help="Replace VOLUME's data and restart its tasks. The former data is kept.")
@_paths
@click.option("--undo", is_flag=True, help="Undo a restore in place. VOLUME is the one that keeps the former data.")
@wait_limit_option
@_volume
@click.argument("name", required=False, default="", metavar="[NEW_VOLUME]")
@with_session
async def restore(
    session: Session,
    volume: str,
    name: str,
    target: str,
    id: str,
    node: str,
    whole_set: bool,
    in_place: bool,
    paths: tuple[str, ...],
    undo: bool,
    limit: float | None,
) -> None:
    """Restore a backup of VOLUME into a new volume, or with --in-place into VOLUME itself.

    Without NEW_VOLUME, the volume gets its old name, which must be unused: restore into another swarm, or remove the
    lost node first. Only --in-place changes an existing volume: its tasks stop once the backup is downloaded, the
    former data becomes the volume VOLUME.replaced-TIME, the tasks start again, and VOLUME is backed up.

    With --path, which may be repeated, only those files are restored. --in-place then stops no task and changes no
    other file. The files that it replaces are kept in the volume VOLUME.overwritten-TIME.
    """
    if paths:
        if whole_set or undo or limit is not None:
            raise BadFlag("--path cannot be combined with --set, --undo or --timeout")
        if in_place == bool(name):
            raise BadFlag("--path needs either --in-place, which puts the files back into VOLUME, or NEW_VOLUME")
        await backups.restore_files(session, await _location(session, target, volume, node), id, paths, name)
        return
    if limit is not None and not (in_place or undo):
        raise BadFlag("--timeout limits the wait after --in-place or --undo, not the download: leave it out")
    if undo:
        if name or target or id or node:
            raise BadFlag("--undo cannot be combined with --from, --backup, --node or NEW_VOLUME")
        answer = await session.backups.UndoRestore(UndoRestoreRequest(name=volume))
        for restored in sorted(answer.kept):
            echo(f"Volume {restored} on {answer.hostname} has the data that it had before the restore.")
        await _finish_in_place(session, answer, limit)
        return
    location = await _location(session, target, volume, node)
    request = RestoreVolumeRequest(
        location=location, snapshot_id=id, name=name or volume, whole_set=whole_set, in_place=in_place
    )
    answer = await session.backups.RestoreVolume(request)
    for restored, snapshot in ((request.name, answer.snapshot), *sorted(answer.others.items())):
        echo(f"Volume {restored} restored on {answer.hostname} from backup {described(snapshot)}.")
        if snapshot.test_state == snapshot.TEST_STATE_FAILED:
            echo(f"flota: warning: backup {snapshot.id[:8]} has failed its restore test", err=True)
    if left := [other for other in answer.snapshot.other_volumes if other not in answer.others]:
        echo(
            f"flota: warning: this backup was taken with {', '.join(left)}, and is consistent only with the backups "
            f"of set {answer.snapshot.set_id}, which `--set` restores and `volume backup ls --format json` shows",
            err=True,
        )
    if answer.kept:
        await _finish_in_place(session, answer, limit)


async def _finish_in_place(session: Session, answer: RestoreVolumeResponse, limit: float | None) -> None:
    for restored, kept in sorted(answer.kept.items()):
        echo(f"The former data of {restored} is in volume {kept}.")
    echo(f"To undo this, run: flota volume backup restore --undo {shell_words(min(answer.kept.values()))}")
    async with wait_limit(limit, "the restart or backup after the restore", "flota status"):
        if answer.service_ids:
            await _wait_for_restart(session, answer.service_ids)
        await backups.wait_for_backups(session, answer.kept)


async def _wait_for_restart(session: Session, service_ids: Sequence[str]) -> None:
    listed = (await session.control.ListServices(ListServicesRequest())).services
    follow = FollowOptions(quiet=True)
    # Ignore the tasks that failed before the restore.
    history = [task for task in await follow.history(session, *service_ids) if is_terminal(task)]
    await follow.wait(session, [service for service in listed if service.id in service_ids], history)


@backup.command(
    "verify",
    examples=[
        "flota volume backup verify shop_db",
        "flota volume backup verify --command /checks/count-orders.sh shop_db",
    ],
)
@backups.from_option
@node_option("Node that runs the test (default: one with space).")
@backups.command_option
@data_format_option
@_volume
@with_session
async def verify(session: Session, volume: str, target: str, node: str, command: str, form: str | None) -> None:
    """Test that VOLUME's service starts from the newest backup. The service and its volumes are not touched.

    All volumes of the backup's set are restored into scratch space. A container of the service runs on that data
    without a network. Its health check and --command must pass. Everything is removed afterwards.
    """
    location = await _location(session, target, volume, node)
    answer = await session.backups.VerifyBackup(VerifyRequest(location=location, command=command))
    backups.print_test(answer, f"backup {described(answer.snapshot)}", form)


@click.command(cls=Command, examples=["flota volume verify dbdata", "flota volume verify --node w2 dbdata"])
@node_option("Test this node's copy instead of the newest.")
@backups.command_option
@data_format_option
@_volume
@with_session
async def verify_copy(session: Session, volume: str, node: str, command: str, form: str | None) -> None:
    """Test that VOLUME's service starts from a copy. The service, its volumes and their copies are not touched.

    The node duplicates its copy into scratch space. The service's image runs on the duplicate without a network, and
    must pass its health check and the command. Everything is removed afterwards.
    """
    location = await _location(session, "", volume, node)
    answer = await session.backups.VerifyCopy(VerifyRequest(location=location, command=command))
    backups.print_test(answer, "that node's copy", form)


@backup.command("rm", examples=["flota volume backup rm shop_db 4f1c09aa"])
@backups.from_option
@_reader
@force_option
@_volume
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@with_session
async def rm(session: Session, volume: str, ids: tuple[str, ...], target: str, node: str, force: bool) -> None:
    """Delete backups of VOLUME."""
    if confirmed(f"This deletes backups of volume {volume} for good.", force):
        await backups.remove(session, await _location(session, target, volume, node), ids)


async def _location(session: Session, target: str, volume: str, node: str) -> BackupLocation:
    if not volume:
        # An empty name would stand for the swarm's own state.
        raise BadFlag("the volume's name is empty")
    return BackupLocation(target=target, volume=volume, node_id=(await lookup.node(session, node)).id if node else "")
