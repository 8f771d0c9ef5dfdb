"""`flota backup ls`, `rm` and `fetch`: the swarm's own backups at a target."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, TextIO

import click

from flota.cli.arguments.options import confirmed, force_option, format_option, quiet_option
from flota.cli.commands.backup import replacing
from flota.cli.commands.backup_target import server_keys_option
from flota.cli.failures import BadFlag, CommandFailed
from flota.cli.groups import Command
from flota.cli.session import Session, talks
from flota.cli.volumes import backups

if TYPE_CHECKING:
    from flota.v1.backups_pb2 import BackupRepository

_MAX_FILE = 1 << 20


@click.command(cls=Command, examples=["flota backup ls --from offsite"])
@backups.from_option
@format_option
@quiet_option()
@talks
async def ls(session: Session, target: str, form: str | None, quiet: bool) -> None:
    """List the backups of the swarm's state at a target."""
    from flota.v1.backups_pb2 import BackupLocation

    backups.print_snapshots((await session.backups.ListBackups(BackupLocation(target=target))).snapshots, form, quiet)


@click.command(cls=Command, examples=["flota backup rm --from offsite 4f1c09aa"])
@backups.from_option
@force_option
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@talks
async def rm(session: Session, ids: tuple[str, ...], target: str, force: bool) -> None:
    """Delete backups of the swarm's state at a target."""
    from flota.v1.backups_pb2 import BackupLocation

    if confirmed("This deletes backups of the swarm for good.", force):
        await backups.remove(session, BackupLocation(target=target), ids)


@click.command(
    cls=Command,
    examples=[
        "flota backup fetch --password-file password /mnt/nas/backups",
        "flota backup fetch --password-file password --credentials-file keys s3:https://s3.example.com/backups swarm",
    ],
)
@click.option("--password-file", type=click.File("rb"), required=True, help="File with the target's password.")
@click.option("--credentials-file", type=click.File("rb"), help="File with the content of the credentials' secret.")
@server_keys_option
@click.option("--backup", "id", default="", metavar="ID", help="Backup to fetch (default: the newest).")
@click.argument("url")
@click.argument("file", required=False, type=click.Path(dir_okay=False, path_type=Path))
def fetch(
    url: str,
    file: Path | None,
    password_file: BinaryIO,
    credentials_file: BinaryIO | None,
    server_keys: TextIO | None,
    id: str,
) -> None:
    """Get a backup of a swarm from the target at URL, for `flota backup restore FILE`. Needs no daemon.

    Without FILE it lists the backups.
    """
    import asyncio

    from flota.base.restic.access import ResticError
    from flota.v1.backups_pb2 import BackupRepository

    if id and file is None:
        raise BadFlag("--backup needs the FILE to write")
    access = BackupRepository(
        url=url,
        password=password_file.read(_MAX_FILE),
        credentials=credentials_file.read(_MAX_FILE) if credentials_file is not None else b"",
        server_keys=server_keys.read(_MAX_FILE) if server_keys is not None else "",
    )
    try:
        asyncio.run(_fetch(access, id, file))
    except ResticError as error:
        raise CommandFailed(str(error)) from None


async def _fetch(access: BackupRepository, id: str, file: Path | None) -> None:
    from flota.base.restic.repository import Repository, choose

    repository = Repository(access)
    snapshots = await repository.snapshots()
    if file is None:
        backups.print_snapshots(snapshots, None, False)
        return
    with replacing(file) as output:
        await repository.fetch(choose(snapshots, id).id, output.fileno())
