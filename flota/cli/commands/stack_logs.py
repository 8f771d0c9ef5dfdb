"""`flota stack logs`."""

from __future__ import annotations

from typing import Any

import click

from flota.cli import completion
from flota.cli.commands.service_logs import log_options, show_logs
from flota.cli.groups import Command
from flota.cli.session import Session, talks
from flota.client.names import no_such_stack


@click.command(cls=Command, examples=["flota stack logs shop", "flota stack logs --follow --tail 20 shop"])
@log_options
@click.argument("name", metavar="STACK", shell_complete=completion.stacks)
@talks
async def logs(session: Session, /, name: str, **flags: Any) -> None:
    """Show the logs of all services of STACK, in chronological order.

    With --follow, services that are added to the stack later are included.
    """
    from flota.client.stacks.inventory import services_of

    services = await services_of(session, name)
    if not services:
        raise await no_such_stack(session, name)
    largest = max(service.spec.replicated.replicas for service in services)
    await show_logs(session, service_ids=[service.id for service in services], largest=largest, stack=name, **flags)
