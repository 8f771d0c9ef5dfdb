"""`flota backup`: saves the whole state of a swarm to a file, and restores a swarm from one."""

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

import click

from flota.base.files.durable_files import sync_directory
from flota.cli import completion
from flota.cli.arguments.destinations import check_replaceable
from flota.cli.arguments.options import all_of, result_format_option
from flota.cli.groups import Command, Group, Lazy
from flota.cli.swarm.options import checked_address
from flota.cli.volumes import backups
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.questions import read_unlock_key
from flota.terminal.session import Session, with_session
lazy from flota.admin.recovery.restore_requests import restore_requests
lazy from flota.rpc.backups import Backup, read_backup
lazy from flota.rpc.errors import FlotaError
lazy from flota.specs.syntax.units import format_size
lazy from flota.terminal.output.objects import print_object, print_objects
lazy from flota.v1.backups_pb2 import BackupLocation, BackUpRequest
lazy from flota.v1.control_pb2 import CreateBackupRequest
lazy from flota.v1.local_pb2 import RestoreRequest

_LAZY = {
    "target": Lazy("flota.cli.commands.backup_target", "target", "Manage backup destinations"),
    "ls": Lazy("flota.cli.commands.backup_remote", "ls", "List the swarm's backups at a target"),
    "fetch": Lazy("flota.cli.commands.backup_remote", "fetch", "Get a swarm's backup from a target, without a daemon"),
    "contents": Lazy("flota.cli.commands.backup_remote", "contents", "List a target's contents, without a daemon"),
    "rm": Lazy("flota.cli.commands.backup_remote", "rm", "Delete backups of the swarm at a target"),
}


@click.group(cls=Group, lazy=_LAZY)
def backup() -> None:
    """Save a swarm's state to a file or a target, and restore it. For volumes: flota volume backup."""


@backup.command(
    "create",
    cls=Command,
    examples=["flota backup create /mnt/backups/swarm-$(date +%F)", "flota backup create --to offsite"],
)
@click.option(
    "--to",
    "target",
    metavar="TARGET",
    help="Write to this backup target instead of a file.",
    shell_complete=completion.backup_targets,
)
@backups.new_repository_option
@click.argument("file", required=False, type=click.Path(dir_okay=False, path_type=Path))
@with_session
async def create(session: Session, file: Path | None, target: str | None, new_repository: bool) -> None:
    """Write services, secrets, nodes, the root key and all other state of the swarm to FILE. Nothing is interrupted.

    FILE is created or replaced only once the backup is complete and checked. With autolock it is encrypted with the
    unlock key.
    """
    if (file is None) == (target is None):
        raise BadFlag("either FILE or --to TARGET is needed")
    if file is not None and new_repository:
        raise BadFlag("--new-repository needs --to TARGET")
    if file is not None:
        await save(session, file)
    else:
        request = BackUpRequest(location=BackupLocation(target=target or ""), new_repository=new_repository)
        await backups.create(session, request, None)


async def save(session: Session, file: Path) -> None:
    """Write a backup to `file`, and print a line about it. Raises CommandFailed."""
    if session.remote:
        raise CommandFailed("a backup has the swarm's root key, which no user gets: flota -H ssh://MANAGER ...")
    with replacing(file) as output:
        async for message in session.control.CreateBackup(CreateBackupRequest()):
            output.write(message.data)


@contextlib.contextmanager
def replacing(file: Path) -> Iterator[BinaryIO]:
    """Yield a temporary file, which replaces `file` if it holds a complete backup. Prints a summary.

    Raises CommandFailed.
    """
    check_replaceable(file)
    draft = file.with_name(f"{file.name}.part")
    try:
        # A leftover file could have other permissions, or be a symbolic link.
        draft.unlink(missing_ok=True)
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as output:
            yield output
            output.flush()
            os.fsync(output.fileno())
        made = _read(draft)
        draft.replace(file)
        sync_directory(file.parent)
    except OSError as error:
        raise CommandFailed(f"cannot write the backup {file}: {error.strerror}") from None
    finally:
        with contextlib.suppress(OSError):
            draft.unlink()
    echo(f"Backup of swarm {made.header.cluster_id} written to {file} ({_words(made)}).")
    if made.header.stale:
        echo(f"flota: warning: the backup may lack the newest changes: {made.header.stale}", err=True)
    if not made.encrypted:
        echo(
            "flota: warning: the backup is not encrypted (autolock is off): it holds secrets and the swarm's root key",
            err=True,
        )


def restore_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options for the new manager's addresses and for the unlock key."""
    return all_of(
        click.option("--advertise-addr", metavar="ADDRESS", help="Address for other nodes, as for swarm init."),
        click.option("--listen-addr", metavar="ADDRESS", help="Address to listen on (0.0.0.0:2377)."),
        click.option(
            "--data-path-addr",
            metavar="ADDRESS",
            help="Address or interface for overlay traffic (default: the advertised address).",
        ),
        click.option(
            "--unlock-key-file",
            type=click.File("rb"),
            help="File with the unlock key of the backup's swarm (- = standard input; default: ask).",
        ),
    )(function)


def checked_options(
    advertise_addr: str | None, listen_addr: str | None, data_path_addr: str | None
) -> RestoreRequest.Options:
    """Validate the address flags and return them as restore options. Raises BadFlag."""
    return RestoreRequest.Options(
        advertise_address=checked_address("--advertise-addr", advertise_addr),
        listen_address=checked_address("--listen-addr", listen_addr, add_port=True),
        data_path_address=data_path_addr or "",
    )


@backup.command(
    "restore",
    cls=Command,
    examples=["flota backup restore swarm-2026-11-27", "flota backup restore --unlock-key-file key swarm-2026-11-27"],
)
@restore_options
@result_format_option
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@with_session
async def restore(
    session: Session,
    file: Path,
    advertise_addr: str | None,
    listen_addr: str | None,
    data_path_addr: str | None,
    unlock_key_file: Any,
    form: str | None,
) -> None:
    """Restore the swarm from FILE on this machine, which becomes its only manager. It must not be in a swarm yet.

    Make sure that the old managers are gone for good: otherwise two copies of the swarm compete for its workers.
    If the workers and their volumes are lost too, use `flota recover`.
    """
    found = _read(file)
    options = checked_options(advertise_addr, listen_addr, data_path_addr)
    if found.encrypted:
        options.unlock_key = read_unlock_key(unlock_key_file)
    session.require_one_node()
    with file.open("rb") as input:
        answer = await session.local.Restore(restore_requests(options, input))
    if form:
        tokens = {"Worker": answer.tokens.worker, "Manager": answer.tokens.manager}
        print_object({"NodeID": answer.node_id, "Address": answer.address, "JoinTokens": tokens}, form)
        return
    echo(
        f"Swarm restored: current node ({answer.node_id}) is now its only manager, with {answer.services} "
        f"service{'s' * (answer.services != 1)}.",
        "",
        f"The {answer.other_nodes} nodes of the backup come back by themselves when this manager has an address that "
        "they know. Otherwise run this on each of them; its containers keep running:",
        "",
        f"    flota swarm join {shell_words(answer.address)}",
        "",
        "Any other machine joins with:",
        "",
        f"    flota swarm join --token {shell_words(answer.tokens.worker, answer.address)}",
        "",
    )


@backup.command("inspect", cls=Command, examples=["flota backup inspect swarm-2026-11-27"])
@result_format_option
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
def inspect(file: Path, form: str | None) -> None:
    """Verify all of FILE and summarize its contents. Needs no key and no daemon."""
    found = _read(file)
    header = found.header
    shape = {
        "ClusterID": header.cluster_id,
        "CreatedAt": header.created_at.ToJsonString(),
        "NodeID": header.node_id,
        "Hostname": header.hostname,
        "Version": header.software,
        "Index": header.index,
        "Objects": dict(sorted(header.objects.items())),
        "Encrypted": found.encrypted,
        "Stale": header.stale,
        "Size": found.size,
    }
    print_objects([shape], form)


def _read(file: Path) -> Backup:
    try:
        with file.open("rb") as input:
            return read_backup(input, str(file))
    except FlotaError as error:
        raise CommandFailed(str(error)) from None


def _words(made: Backup) -> str:
    objects = made.header.objects
    counts = ", ".join(f"{objects[word]} {word}{'s' * (objects[word] != 1)}" for word in ("node", "service", "task"))
    return f"{counts}, {format_size(made.size)}{', encrypted' if made.encrypted else ''}"
