"""`flota recover`."""

from functools import partial
from typing import Any, BinaryIO

import click

from flota.cli.arguments.options import force_option, format_option, timeout_option
from flota.cli.commands.backup import checked_options, restore_options
from flota.cli.commands.backup_remote import access_of, access_options
from flota.cli.groups import Command
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.session import Session, with_session
lazy from flota.admin.recovery import run
lazy from flota.integrations.restic.access import ResticError
lazy from flota.rpc.errors import FlotaError


@click.command(
    cls=Command,
    examples=[
        "flota recover --password-file password /mnt/nas/backups",
        "flota recover --password-file password --credentials-file keys --map w1 --map w2=w5 s3:https://HOST/BUCKET",
        "flota recover --drill --password-file password /mnt/nas/backups",
    ],
)
@partial(access_options, required=False)
@click.option(
    "--map",
    "nodes",
    multiple=True,
    metavar="LOST[=NODE]",
    help="Wait for NODE to join, and give it the labels and volumes of a lost node (default: the same hostname).",
)
@click.option(
    "--volume",
    "volumes",
    multiple=True,
    metavar="NAME=CHOICE",
    help="Source of a volume: a backup's ID, `copy` or `empty`; `keep` or `replace` if a new node has the volume.",
)
@click.option("--backup", "backup_id", default="", metavar="ID", help="Backup of the swarm (default: the newest).")
@click.option("--target", default="", metavar="NAME", help="Name of the swarm's target for URL, if it is ambiguous.")
@click.option(
    "--without-target",
    "without_targets",
    multiple=True,
    metavar="NAME",
    help="Begin although this target cannot be read, and may have newer backups.",
)
@click.option("--drill", is_flag=True, help="Rehearse: never write to a target, run a schedule or send a notification.")
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@force_option
@timeout_option
@restore_options
@format_option
@click.argument("url", required=False)
@with_session
async def recover(
    session: Session,
    /,
    url: str | None,
    nodes: tuple[str, ...],
    volumes: tuple[str, ...],
    backup_id: str,
    target: str,
    without_targets: tuple[str, ...],
    drill: bool,
    dry_run: bool,
    force: bool,
    stall_timeout: float | None,
    advertise_addr: str | None,
    listen_addr: str | None,
    data_path_addr: str | None,
    unlock_key_file: BinaryIO | None,
    form: str | None,
    **files: Any,
) -> None:
    """Recover a swarm that has lost all its nodes from the backup target at URL. Run it on a machine outside any swarm.

    Shows a plan, restores the swarm's state, images and volumes, and starts the services. Succeeds only when the
    services run with their data. After an interruption or a failure, `flota recover` without options continues.
    """
    if not (url and files["password_file"]) and (url or any(files.values())):
        raise click.UsageError("URL and --password-file are needed together")
    access = access_of(url, **files) if url else None
    if form and not dry_run:
        raise BadFlag("--format goes with --dry-run")
    options = checked_options(advertise_addr, listen_addr, data_path_addr)
    request = run.Request(
        access,
        options,
        unlock_key_file,
        backup_id,
        target,
        nodes,
        _sources(volumes),
        drill,
        dry_run,
        force,
        stall_timeout,
        form,
        without_targets,
    )
    try:
        await run.recover(session, request)
    except (ResticError, FlotaError) as error:
        raise CommandFailed(str(error)) from None


def _sources(texts: tuple[str, ...]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for text in texts:
        name, _, source = text.partition("=")
        if not name or not source:
            raise BadFlag(f"invalid --volume {text!r}: NAME=CHOICE is needed: an id, empty, keep, copy or replace")
        found.setdefault(name, []).append(source)
    return found
