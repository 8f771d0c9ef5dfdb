"""`flota stack promote` and `abort`: end a release that is held or in its canary stage."""

import click

from flota.cli import completion
from flota.cli.arguments.options import detach_option, quiet_option, wait_limit_option
from flota.cli.groups import Command
from flota.specs.messages.command_lines import shell_words
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.client.stacks.releases import decide
lazy from flota.terminal.interrupts import wait_limit
lazy from flota.terminal.stacks.reporting import printing

_stack = click.argument("name", metavar="STACK", shell_complete=completion.stacks)


@click.command(cls=Command, examples=["flota stack promote shop"])
@detach_option
@quiet_option("Do not show progress.")
@wait_limit_option
@_stack
@with_session
async def promote(session: Session, name: str, detach: bool, quiet: bool, limit: float | None) -> None:
    """Continue the held release of STACK: accept its canaries, and resume its paused updates."""
    await _decide(session, name, detach, quiet, limit, aborts=False)


@click.command(cls=Command, examples=["flota stack abort shop"])
@detach_option
@quiet_option("Do not show progress.")
@wait_limit_option
@_stack
@with_session
async def abort(session: Session, name: str, detach: bool, quiet: bool, limit: float | None) -> None:
    """Roll back the unfinished release of STACK.

    Jobs, and services whose new version has written to a volume, are left as they are.
    """
    await _decide(session, name, detach, quiet, limit, aborts=True)


async def _decide(session: Session, name: str, detach: bool, quiet: bool, limit: float | None, *, aborts: bool) -> None:
    with printing(name, quiet) as printer:
        what = f"the {'rollback' if aborts else 'release'} of stack {name}"
        async with wait_limit(limit, what, f"flota stack ps {shell_words(name)}", lambda: printer.accepted):
            await decide(session, name, printer, aborts=aborts, detach=detach)
    echo(name)
