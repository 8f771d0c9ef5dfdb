"""`flota backup ls`, `rm`, `fetch` and `contents`: commands for the backups at a target."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, BinaryIO, TextIO
lazy import asyncio

import click

from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import force_option, format_option, quiet_option, row_filter_option
from flota.cli.commands.backup import replacing
from flota.cli.commands.backup_target import server_keys_option
from flota.cli.groups import Command
from flota.cli.volumes import backups
from flota.terminal.content import read_limited
from flota.terminal.failures import BadFlag, CommandFailed, require_linux
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.questions import confirmed
from flota.terminal.session import Session, with_session
lazy from flota.admin.recovery.target_contents import read_contents
lazy from flota.integrations.restic.access import ResticError
lazy from flota.integrations.restic.repository import Repository
lazy from flota.integrations.restic.snapshots import choose, unreadable_text
lazy from flota.specs.volumes.backup_states import without_former
lazy from flota.v1.backups_pb2 import BackupLocation, BackupRepository

_MAX_FILE = 1 << 20
_CONTENTS = ("Kind", "Name", "Backups", "Newest", "Size", "Swarm")


def access_options[F: Callable[..., Any]](function: F, required: bool = True) -> F:
    """The options that `access_of` takes."""
    for option in (
        server_keys_option,
        click.option(
            "--credentials-file",
            type=click.File("rb"),
            help="File with the content of the target's credentials secret.",
        ),
        click.option(
            "--password-file", type=click.File("rb"), required=required, help="File with the target's password."
        ),
    ):
        function = option(function)
    return function


def access_of(
    url: str, password_file: BinaryIO, credentials_file: BinaryIO | None, server_keys: TextIO | None
) -> BackupRepository:
    """Read-only access to the swarm's repository at a target."""
    require_linux("reading a backup target")
    return BackupRepository(
        url=url,
        password=read_limited(password_file, _MAX_FILE),
        credentials=read_limited(credentials_file, _MAX_FILE) if credentials_file is not None else b"",
        server_keys=read_limited(server_keys, _MAX_FILE) if server_keys is not None else "",
        read_only=True,
    )


@click.command(cls=Command, examples=["flota backup ls --from offsite"])
@backups.from_option
@row_filter_option(*backups.SNAPSHOT_FILTERS)
@format_option
@quiet_option()
@with_session
async def ls(session: Session, target: str, form: str | None, quiet: bool, filters: Filters) -> None:
    """List the backups of the swarm's state at a target."""
    backups.print_snapshots(await session.backups.ListBackups(BackupLocation(target=target)), form, quiet, filters)


@click.command(cls=Command, examples=["flota backup rm --from offsite 4f1c09aa"])
@backups.from_option
@force_option
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@with_session
async def rm(session: Session, ids: tuple[str, ...], target: str, force: bool) -> None:
    """Delete backups of the swarm's state at a target."""
    if confirmed("This deletes backups of the swarm for good.", force):
        await backups.remove(session, BackupLocation(target=target), ids)


@click.command(
    cls=Command,
    examples=[
        "flota backup fetch --password-file password /mnt/nas/backups",
        "flota backup fetch --password-file password --credentials-file keys s3:https://s3.example.com/backups swarm",
    ],
)
@access_options
@click.option("--backup", "id", default="", metavar="ID", help="Backup to fetch (default: the newest).")
@row_filter_option(*backups.SNAPSHOT_FILTERS)
@format_option
@quiet_option()
@click.argument("url")
@click.argument("file", required=False, type=click.Path(dir_okay=False, path_type=Path))
def fetch(url: str, file: Path | None, id: str, form: str | None, quiet: bool, filters: Filters, **files: Any) -> None:
    """Get a backup of a swarm from the target at URL, for `flota backup restore FILE`. Needs no daemon.

    Without FILE it lists the backups.
    """
    if file is not None and (form or quiet or filters):
        raise BadFlag("--filter, --format and --quiet are for the list of backups: leave out FILE")
    if id and file is None:
        raise BadFlag("--backup needs the FILE to write")
    try:
        asyncio.run(_fetch(access_of(url, **files), id, file, form, quiet, filters))
    except ResticError as error:
        raise CommandFailed(str(error)) from None


async def _fetch(
    access: BackupRepository, id: str, file: Path | None, form: str | None, quiet: bool, filters: Filters
) -> None:
    repository = Repository(access)
    listing = await repository.listing()
    if file is None:
        backups.print_snapshots(listing, form, quiet, filters)
        return
    with replacing(file) as output:
        snapshots = listing.snapshots if id else without_former(listing.snapshots)
        await repository.fetch(choose(snapshots, id, listing.unreadable).id, output.fileno())


@click.command(cls=Command, examples=["flota backup contents --password-file password /mnt/nas/backups"])
@access_options
@row_filter_option("kind", "name", "swarm")
@format_option
@quiet_option("Print only names.")
@click.argument("url")
def contents(url: str, form: str | None, filters: Filters, quiet: bool, **files: Any) -> None:
    """List the backups of swarms, volumes and images at the target at URL. Needs no daemon, and writes nothing."""
    try:
        found = asyncio.run(read_contents(access_of(url, **files)))
    except ResticError as error:
        raise CommandFailed(str(error)) from None
    print_rows(
        [Column(field, field.upper()) for field in _CONTENTS], filters.rows(found.rows()), form, quiet, key="Name"
    )
    if found.unlisted:
        raise CommandFailed(f"the volumes are missing from this list: {found.unlisted}")
    errors = [f"cannot read volume {name}: {why}" for name, why in found.errors.items()]
    if found.unreadable:
        errors.append(f"the swarm's {unreadable_text(found.unreadable)}")
    if errors:
        raise CommandFailed(errors)
