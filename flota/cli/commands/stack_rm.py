"""`flota stack rm`."""

from __future__ import annotations

import click

from flota.cli import completion
from flota.cli.arguments.options import wait_limit_option
from flota.cli.failures import fail_with
from flota.cli.groups import Command
from flota.cli.output.screen import echo
from flota.cli.session import Session, with_session
from flota.client.names import suggestion_from
from flota.model.command_lines import shell_words


@click.command(cls=Command, examples=["flota stack rm shop", "flota stack rm --detach shop monitoring"])
@click.option(
    "-d",
    "--detach/--no-detach",
    default=False,
    help="Return without waiting for the last task to be cleaned up.",
)
@wait_limit_option
@click.argument("names", nargs=-1, required=True, metavar="STACK...", shell_complete=completion.stacks)
@with_session
async def rm(session: Session, names: tuple[str, ...], detach: bool, limit: float | None) -> None:
    """Remove stacks: their services, networks, secrets and configs. Volumes and generated secrets stay."""
    failures: list[str] = []
    for name in names:
        failures += await _remove(session, name, detach, limit)
    fail_with(failures)


async def _remove(session: Session, name: str, detach: bool, limit: float | None) -> list[str]:
    """Remove one stack, and return its failures."""
    from flota.cli.interrupts import WaitTimedOut, wait_limit
    from flota.cli.stack.reporting import printing
    from flota.client.stacks.actions import remove

    left, what = None, f"the removal of stack {name}"
    with printing(name) as printer:
        try:
            async with wait_limit(limit, what, f"flota stack ps {shell_words(name)}", lambda: printer.accepted):
                left = await remove(session, name, detach, printer)
        except WaitTimedOut as error:
            return [str(error)]
        if left is None:
            echo(f"Nothing found in stack: {name}{await suggestion_from(session, name, 'stack')}", err=True)
    return [f"failed to remove {failure}" for failure in left or ()]
