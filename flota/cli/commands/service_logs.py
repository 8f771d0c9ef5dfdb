"""`flota service logs` and `flota task logs`."""

from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.log_options import LogFlags, log_options
from flota.cli.groups import Command
from flota.cli.streams.log_actions import purge_logs, show_logs
from flota.client import lookup
from flota.terminal.session import Session, with_session
lazy from flota.v1.logs_pb2 import LogSelector
lazy from flota.v1.objects_pb2 import Task


@click.command(
    cls=Command,
    streams=True,
    examples=[
        "flota service logs web",
        "flota service logs --follow --tail 20 --timestamps web",
        "flota service logs --access --tail 100 web",
        "flota service logs --since 1h --until 10m --raw 3k1q8w2v0c9d",
    ],
)
@log_options
@click.argument("service", metavar="SERVICE|TASK", shell_complete=completion.services)
@with_session
async def logs(session: Session, /, service: str, **given: Any) -> None:
    """Show the logs of a service's tasks, or of one task, in chronological order.

    For a service, --grep also searches the archived logs of its removed tasks.
    """
    flags = LogFlags(**given)
    if flags.purge:
        await purge_logs(session, flags, service, LogSelector(service_name=service, task_name=service))
        return
    found = await lookup.task_or_service(session, service)
    if isinstance(found, Task):
        await show_logs(session, flags, tasks=[found])
    else:
        archived = LogSelector(service_name=found.spec.annotations.name) if flags.grep else None
        await show_logs(session, flags, services=[found], archived=archived)


@click.command(
    "logs",
    cls=Command,
    streams=True,
    examples=["flota task logs web.1", "flota task logs -f --tail 10 web.1 web.2", "flota task logs 3k1q8w2v0c9d"],
)
@log_options
@click.argument("tasks", nargs=-1, required=True, metavar="TASK...", shell_complete=completion.tasks)
@with_session
async def task_logs(session: Session, /, tasks: tuple[str, ...], **given: Any) -> None:
    """Show the logs of tasks, in chronological order. Name a task by its ID, its name, or SERVICE.SLOT."""
    flags = LogFlags(**given)
    if flags.purge:
        for task in tasks:
            await purge_logs(session, flags, task, LogSelector(task_name=task))
        return
    found = [await lookup.task(session, task) for task in tasks]
    await show_logs(session, flags, tasks=found)
