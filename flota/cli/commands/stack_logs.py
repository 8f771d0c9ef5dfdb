"""`flota stack logs`."""

from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.log_options import LogFlags, log_options
from flota.cli.groups import Command
from flota.cli.streams.log_actions import purge_logs, show_logs
from flota.client.names import no_such_stack
from flota.terminal.session import Session, with_session
lazy from flota.client.stacks.inventory import services_of
lazy from flota.v1.logs_pb2 import LogSelector


@click.command(
    cls=Command, streams=True, examples=["flota stack logs shop", "flota stack logs --follow --tail 20 shop"]
)
@log_options
@click.argument("name", metavar="STACK", shell_complete=completion.stacks)
@with_session
async def logs(session: Session, /, name: str, **given: Any) -> None:
    """Show the logs of all services of STACK, in chronological order.

    With --follow, services that are added to the stack later are included. --grep also searches the archived logs of
    removed tasks.
    """
    flags, names = LogFlags(**given), LogSelector(stack=name)
    if flags.purge:
        await purge_logs(session, flags, name, names)
        return
    services = await services_of(session, name)
    if not services:
        raise await no_such_stack(session, name)
    await show_logs(session, flags, services=services, stack=name, archived=names if flags.grep else None)
