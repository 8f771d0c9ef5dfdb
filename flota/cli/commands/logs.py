"""`flota logs`."""

from __future__ import annotations

from typing import Any

import click

from flota.cli import completion
from flota.cli.commands.service_logs import log_options, show_logs
from flota.cli.groups import Command
from flota.cli.session import Session, talks
from flota.client import lookup
from flota.client.errors import Missing


@click.command(cls=Command, examples=["flota logs web", "flota logs --follow --tail 20 shop", "flota logs web.2"])
@log_options
@click.argument("name", metavar="SERVICE|STACK|TASK", shell_complete=completion.services_and_stacks)
@talks
async def logs(session: Session, /, name: str, **flags: Any) -> None:
    """Show the logs of a service, a stack or a task, in order of time."""
    from flota.client.names import names_of, suggestion_from
    from flota.client.stacks.inventory import services_of
    from flota.v1.objects_pb2 import Task

    # A stack's name outranks the beginning of an id, but not a service's name.
    services = await services_of(session, name) if name else []
    if services and name not in await names_of(session, "service"):
        largest = max(service.spec.replicated.replicas for service in services)
        await show_logs(session, service_ids=[service.id for service in services], largest=largest, stack=name, **flags)
        return
    try:
        found = await lookup.task_or_service(session, name)
    except Missing:
        near = await suggestion_from(session, name, "service", "stack")
        raise Missing(f"no such service, stack or task: {name}{near}") from None
    if isinstance(found, Task):
        await show_logs(session, task_ids=[found.id], largest=found.slot, **flags)
    else:
        await show_logs(session, service_ids=[found.id], largest=found.spec.replicated.replicas, **flags)
