"""`flota stack rm`."""

import sys

import click

from flota.cli import completion
from flota.cli.arguments.options import wait_limit_option
from flota.cli.groups import Command
from flota.client.names import suggestion_from
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import BadFlag, fail_with
from flota.terminal.output.screen import echo
from flota.terminal.questions import confirmed
from flota.terminal.session import Session, with_session
lazy from flota.client.stacks import data
lazy from flota.client.stacks.actions import removal_errors, remove
lazy from flota.terminal.interrupts import WaitTimedOut, wait_limit
lazy from flota.terminal.stacks.reporting import printing
lazy from flota.v1.volumes_pb2 import RemoveStackVolumesResponse


@click.command(
    cls=Command,
    examples=["flota stack rm shop", "flota stack rm --detach shop monitoring", "flota stack rm --volumes pr-12"],
)
@click.option(
    "-d",
    "--detach/--no-detach",
    default=False,
    help="Return without waiting for the last task to be cleaned up.",
)
@click.option("-f", "--force", is_flag=True, help="With --volumes, do not ask for confirmation on a terminal.")
@click.option(
    "-v", "--volumes", is_flag=True, help="Also remove the stack's volumes, their copies and its generated secrets."
)
@wait_limit_option
@click.argument("names", nargs=-1, required=True, metavar="STACK...", shell_complete=completion.stacks)
@with_session
async def rm(
    session: Session, names: tuple[str, ...], detach: bool, force: bool, volumes: bool, limit: float | None
) -> None:
    """Remove stacks: their services, networks, secrets and configs.

    Volumes and generated secrets stay, unless --volumes is given. That option never removes what is external, what
    another stack or a container uses, or a backup. If a node is down, repeat the command when it is back.
    """
    if volumes and detach:
        raise BadFlag("--volumes and --detach exclude each other: a volume is removed after its tasks")
    failures: list[str] = []
    for name in names:
        failures += await _remove(session, name, detach, limit, volumes=volumes and bool(name), force=force)
    fail_with(failures)


async def _remove(
    session: Session, name: str, detach: bool, limit: float | None, *, volumes: bool, force: bool
) -> list[str]:
    """Remove one stack, and return its failures."""
    planned = await data.planned(session, name) if volumes else None
    if planned is not None and not _is_confirmed(name, planned, force):
        return [f"stack {name} was not removed"]
    left, what = None, f"the removal of stack {name}"
    with printing(name) as printer:
        try:
            async with wait_limit(limit, what, f"flota stack ps {shell_words(name)}", lambda: printer.accepted):
                left = await remove(session, name, detach, printer, with_volumes=volumes)
                if planned is not None and (left is not None or planned.ListFields()):
                    left = [*(left or ()), *await data.remove(session, name, printer)]
        except WaitTimedOut as error:
            again = f"; to remove its volumes, repeat: flota stack rm --volumes {shell_words(name)}" if volumes else ""
            return [f"{error}{again}"]
        if left is None:
            echo(f"Nothing found in stack: {name}{await suggestion_from(session, name, 'stack')}", err=True)
    return removal_errors(left or ())


def _is_confirmed(name: str, planned: RemoveStackVolumesResponse, force: bool) -> bool:
    """On a terminal, list the data that would be removed, and ask."""
    lines = [f"volume {volume.name} on {volume.node}" for volume in planned.volumes]
    lines += [f"generated secret {secret.name}" for secret in planned.secrets]
    if force or not lines or not sys.stdin.isatty():
        return True
    for line in lines:
        echo(line, err=True)
    return confirmed(f"This will remove stack {name}, and delete the data above for good.", force=False)
