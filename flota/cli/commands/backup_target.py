"""`flota backup target`: manages backup destinations."""

from collections.abc import Callable
from typing import Any, TextIO

import click
lazy from google.protobuf.empty_pb2 import Empty

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import format_option, quiet_option, row_filter_option
from flota.cli.groups import Group
from flota.client.errors import Missing
from flota.client.text.formatting import suggestion
from flota.terminal.content import read_limited
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.client import lookup
lazy from flota.client.backup_targets import new_target, target_warning
lazy from flota.specs.volumes.backup_syntax import parse_backup, plan_text
lazy from flota.v1.backups_pb2 import (
    BackupTarget,
    RemoveBackupTargetRequest,
    SetBackupTargetRequest,
)

_MAX_KEYS = 1 << 20
_COLUMNS = (Column("Name", "NAME"), Column("URL", "URL"), Column("Secrets", "SECRETS"), Column("Swarm", "SWARM BACKUP"))
server_keys_option = click.option(
    "--server-keys",
    type=click.File(errors="replace"),
    help="File with the output of ssh-keyscan (SFTP), or the certificate of a private authority (S3).",
)


@click.group(cls=Group)
def target() -> None:
    """Manage backup targets, the destinations of volume and swarm backups."""


def _settings[F: Callable[..., Any]](function: F) -> F:
    for option in (
        click.option(
            "--swarm-backup",
            metavar="PLAN",
            help="Backups of the swarm's state: schedule=CRON,time-zone=ZONE,keep-daily=N, … (none = never).",
        ),
        server_keys_option,
        click.option(
            "--credentials-secret",
            metavar="SECRET",
            help="Secret with a private key (SFTP), or with AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=… (S3).",
            shell_complete=completion.secrets,
        ),
        click.option(
            "--password-secret",
            metavar="SECRET",
            help="Secret with the password that encrypts the backups.",
            shell_complete=completion.secrets,
        ),
    ):
        function = option(function)
    return function


@target.command(
    "create",
    examples=[
        "flota backup target create --password-secret backup-password nas /mnt/nas/backups",
        "flota backup target create --password-secret pw --credentials-secret keys s3 s3:https://s3.example.com/bucket",
        "flota backup target create --password-secret pw --swarm-backup none usb /mnt/usb",
    ],
)
@_settings
@click.argument("name")
@click.argument("url")
@with_session
async def create(session: Session, /, name: str, **flags: Any) -> None:
    """Define a target. URL is /DIRECTORY, sftp://USER@HOST[:PORT]/DIRECTORY or s3:https://HOST/BUCKET[/PREFIX].

    By default, the swarm's state is backed up to it soon after each change, and daily with 14 days of retention.

    The leader tries the target, and the command warns if it cannot be used.

    Keep the password outside the swarm, too: no backup can be read without it.
    """
    await _store(session, new_target(name), **flags)


@target.command("update", examples=["flota backup target update --credentials-secret s3-keys-2 offsite"])
@_settings
@click.option("--url", metavar="URL", help="New location; existing backups are not moved.")
@click.argument("name", shell_complete=completion.backup_targets)
@with_session
async def update(session: Session, /, name: str, **flags: Any) -> None:
    """Change a target. A new password replaces the old one, also for the existing backups."""
    targets = await _targets(session)
    for stored in targets:
        if stored.name == name:
            return await _store(session, stored, **flags)
    raise CommandFailed(f"backup target {name} not found{suggestion(name, (one.name for one in targets))}")


async def _store(
    session: Session, changed: BackupTarget, server_keys: TextIO | None, swarm_backup: str | None, **texts: str | None
) -> None:
    for field, text in texts.items():
        if text is not None:
            setattr(changed, field, await _current(session, text) if text and field.endswith("_secret") else text)
    if server_keys is not None:
        changed.server_keys = read_limited(server_keys, _MAX_KEYS)
    changed.swarm_by_default &= swarm_backup is None
    if swarm_backup in ("", "none"):
        changed.ClearField("swarm")
    elif swarm_backup is not None:
        changed.swarm.CopyFrom(read_flag("swarm_backup", parse_backup, swarm_backup))
    echo((await session.backups.SetBackupTarget(SetBackupTargetRequest(target=changed))).name)
    is_access_new = server_keys is not None or any(texts.values())
    if is_access_new and (warning := await target_warning(session, changed.name)):
        session.warn(warning)


async def _current(session: Session, secret: str) -> str:
    """Return the name of a secret's current version. The leader reports a missing secret."""
    try:
        return (await lookup.secret(session, secret, current=True)).spec.annotations.name
    except Missing:
        return secret


async def _targets(session: Session) -> list[BackupTarget]:
    return list((await session.backups.ListBackupTargets(Empty())).targets)


@target.command("ls", examples=["flota backup target ls"])
@row_filter_option("name", "url")
@format_option
@quiet_option("Print only names.")
@with_session
async def ls(session: Session, form: str | None, quiet: bool, filters: Filters) -> None:
    """List the targets."""
    rows = [
        {
            "Name": one.name,
            "URL": one.url,
            "Secrets": ", ".join(filter(None, (one.password_secret, one.credentials_secret))),
            "Swarm": plan_text(one.swarm),
        }
        for one in await _targets(session)
    ]
    print_rows(_COLUMNS, filters.rows(rows), form, quiet, key="Name")


@target.command("rm", examples=["flota backup target rm nas"])
@click.argument("name", shell_complete=completion.backup_targets)
@with_session
async def rm(session: Session, name: str) -> None:
    """Remove a target that no service uses. Its backups stay where they are."""
    await session.backups.RemoveBackupTarget(RemoveBackupTargetRequest(name=name))
    echo(name)
