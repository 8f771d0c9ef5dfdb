"""Calls to the Backups service and their output, shared by `flota backup` and `flota volume backup`."""

from collections.abc import Collection, Sequence
lazy import asyncio

import click
lazy from google.protobuf.empty_pb2 import Empty

from flota.cli import completion
from flota.client.text.formatting import since
from flota.terminal.failures import CommandFailed
from flota.terminal.output.backups import backup_row, described
from flota.terminal.output.screen import echo
from flota.terminal.output.sizes import listed_size
from flota.terminal.output.tables import Column, print_rows
lazy from flota.cli.arguments.filters import Filters
lazy from flota.integrations.restic.snapshots import unreadable_text
lazy from flota.specs.volumes.backup_status import remark, state, time_taken
lazy from flota.terminal.output.objects import print_data, print_object
lazy from flota.terminal.output.tasks import hostnames
lazy from flota.terminal.session import Session
lazy from flota.v1.backups_pb2 import (
    BackupLocation,
    BackUpRequest,
    ListBackupFilesRequest,
    ListBackupsResponse,
    RemoveBackupsRequest,
    RestoreFilesRequest,
    VerifyResponse,
)
lazy from flota.v1.control_pb2 import ListNodesRequest
lazy from flota.v1.objects_pb2 import RestoreTest

TARGET_HELP = "Backup target (default: the planned one, or the only one)."
from_option = click.option(
    "--from", "target", default="", metavar="TARGET", help=TARGET_HELP, shell_complete=completion.backup_targets
)
new_repository_option = click.option(
    "--new-repository",
    is_flag=True,
    help="Continue although the repository with the earlier backups is gone or replaced.",
)
command_option = click.option(
    "--command", default="", metavar="COMMAND", help="Command to run once the service is healthy (default: the plan's)."
)
SNAPSHOT_FILTERS = ("id", "node", "kind")
STATUS_FILTERS = ("volume", "target", "node", "state")
_FILE = ("Type", "Size", "Modified", "Path")
_SNAPSHOT = ("ID", "Created", "Size", "Node", "Kind", "Origin")
# After a restore in place, the volumes are backed up again. The command waits up to _BACKUP_TIMEOUT seconds for that.
_BACKUP_TIMEOUT, _POLL_INTERVAL = 60.0, 0.5
_STATUS = ("Volume", "Target", "Node", "Schedule", "Last", "Next", "State", "Verified")


def last_verified(test: RestoreTest) -> str:
    """When a restore test last passed, and how long the restore took."""
    return f"{since(test.passed_at)}, in {time_taken(test)}" if test.HasField("passed_at") else "never"


def print_test(answer: VerifyResponse, source: str, form: str | None) -> None:
    """Report a restore test that has passed on the data of `source`."""
    if form:
        result = {"Node": answer.test.node, "Service": answer.service, "Volumes": list(answer.volumes)}
        print_data(result | {"Source": source, "Duration": time_taken(answer.test)}, form)
    else:
        echo(
            f"Restore test passed on {answer.test.node}: service {answer.service} was ready after "
            f"{time_taken(answer.test)} with {', '.join(answer.volumes)} from {source}."
        )
    if answer.test.warning:
        echo(f"flota: warning: {answer.test.warning}", err=True)


async def create(session: Session, request: BackUpRequest, form: str | None) -> None:
    """Create a backup and print it. Raises CommandFailed if a follow-up step has failed."""
    made, volume = await session.backups.BackUp(request), request.location.volume
    if form:
        print_object(backup_row(made.snapshot) | {"Target": made.target}, form)
    else:
        what = f"volume {volume}" if volume else "the swarm"
        echo(f"Backup {described(made.snapshot)} of {what} written to {made.target}.")
        for name, other in sorted(made.others.items()):
            echo(f"Backup {described(other.snapshot)} of volume {name} written to {made.target}.")
    outcomes = [("", made), *((f"volume {name}: ", other) for name, other in sorted(made.others.items()))]
    for prefix, one in outcomes:
        warn_of_unreadable(one.listed, prefix)
        if one.warning:
            echo(f"flota: warning: {prefix}{one.warning}", err=True)
    if errors := [prefix + one.error for prefix, one in outcomes if one.error]:
        raise CommandFailed("; ".join(errors))


def warn_of_unreadable(listing: ListBackupsResponse, prefix: str = "") -> None:
    """Name the backups that a list lacks."""
    if listing.unreadable:
        echo(f"flota: warning: {prefix}{unreadable_text(listing.unreadable)}", err=True)


async def wait_for_backups(session: Session, volumes: Collection[str]) -> None:
    """Wait for the backups that follow a restore in place, and warn of those that fail or take long."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + _BACKUP_TIMEOUT
    while True:
        statuses = (await session.backups.ListBackupStatuses(Empty())).statuses
        unsaved = [one for one in statuses if one.volume in volumes and one.unsaved_restore]
        if all(one.failures for one in unsaved) or clock() >= deadline:
            break
        await asyncio.sleep(_POLL_INTERVAL)
    for one in unsaved:
        why = f"failed, and will be retried: {one.error}" if one.failures else "continues in the background"
        echo(f"flota: warning: the backup of the restored volume {one.volume} to {one.target} {why}", err=True)


async def remove(session: Session, location: BackupLocation, ids: Sequence[str]) -> None:
    """Delete backups and print their ids."""
    await session.backups.RemoveBackups(RemoveBackupsRequest(location=location, ids=ids))
    echo(*ids)


def print_snapshots(listing: ListBackupsResponse, form: str | None, quiet: bool, filters: Filters) -> None:
    """One row for each backup."""
    rows = list(filters.rows(map(backup_row, listing.snapshots)))
    fields = (*_SNAPSHOT, "Test") if any(row["Test"] for row in rows) else _SNAPSHOT
    columns = [Column(field, field.upper()) for field in fields]
    print_rows(columns, rows, form, quiet, {"Swarm": "SWARM", "Set": "SET", "Test": "TEST"})
    warn_of_unreadable(listing)


async def print_files(
    session: Session, location: BackupLocation, id: str, paths: Sequence[str], form: str | None, quiet: bool
) -> None:
    """One row for each file of a backup."""
    request = ListBackupFilesRequest(location=location, snapshot_id=id, paths=paths)
    rows = [
        {
            "Type": file.type,
            "Size": listed_size(file.size_bytes) if file.type == "file" else "",
            "Modified": f"{file.modified_at.ToDatetime():%Y-%m-%dT%H:%M:%SZ}",
            "Path": file.path,
        }
        async for part in session.backups.ListBackupFiles(request)
        for file in part.files
    ]
    print_rows([Column(field, field.upper()) for field in _FILE], rows, form, quiet, key="Path")


async def restore_files(session: Session, location: BackupLocation, id: str, paths: Sequence[str], name: str) -> None:
    """Restore files into the new volume `name`, or without a name into their own volume."""
    request = RestoreFilesRequest(location=location, snapshot_id=id, paths=paths, name=name)
    answer = await session.backups.RestoreFiles(request)
    into = f"volume {name or location.volume} on {answer.hostname}"
    echo(f"Files restored into {into} from backup {described(answer.snapshot)}.")
    if answer.snapshot.test_state == answer.snapshot.TEST_STATE_FAILED:
        echo(f"flota: warning: backup {answer.snapshot.id[:8]} has failed its restore test", err=True)
    for kept in answer.kept.values():
        echo(f"The files that they have replaced are in volume {kept}.")


async def print_statuses(
    session: Session, target: str, node_id: str, form: str | None, quiet: bool, filters: Filters
) -> None:
    """Print one row per volume and target, filtered by `target` and `node_id` if given."""
    names = hostnames((await session.control.ListNodes(ListNodesRequest())).nodes)
    rows = [
        {
            "Volume": one.volume or "(swarm)",
            "Target": one.target,
            "Node": names.get(one.only_node_id or one.node_id, one.last.node),
            "Schedule": one.schedule,
            "Last": since(one.last.time) if one.HasField("last") else "never",
            "Next": f"{one.due_at.ToDatetime():%Y-%m-%dT%H:%M:%SZ}" if one.HasField("due_at") else "",
            "State": state(one),
            "Verified": last_verified(one.restore_test) if one.volume else "",
            "Error": remark(one),
        }
        for one in (await session.backups.ListBackupStatuses(Empty())).statuses
        if target in ("", one.target) and node_id in ("", one.only_node_id or one.node_id) and (one.volume or not quiet)
        # With --format, omit the default swarm backup: scripts that did not configure it expect only volumes.
        if not (one.by_default and form)
    ]
    print_rows(
        [Column(field, field.upper()) for field in (*_STATUS, "Error")], filters.rows(rows), form, quiet, key="Volume"
    )
