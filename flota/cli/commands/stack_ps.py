"""`flota stack ps`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import filter_option, format_option, no_resolve_option, no_trunc_option, quiet_option
from flota.cli.groups import Command
from flota.client.names import no_such_stack
from flota.terminal.session import Session, reads
lazy from flota.cli.arguments.object_filters import matching_tasks, task_filters
lazy from flota.client.stacks.inventory import services_of, tasks_of
lazy from flota.terminal.output.tasks import hostnames, print_tasks
lazy from flota.v1.control_pb2 import ListNodesRequest

_FILTERS = ("id", "name", "node", "label", "desired-state")


@click.command(
    cls=Command,
    examples=[
        "flota stack ps shop",
        "flota stack ps --filter desired-state=running --filter node=w1 shop",
        "flota stack ps --no-trunc --format '{{.Name}} {{.Error}}' shop",
    ],
)
@filter_option(*_FILTERS)
@format_option
@no_resolve_option
@no_trunc_option
@quiet_option()
@click.argument("name", metavar="STACK", shell_complete=completion.stacks)
@reads
async def ps(
    session: Session,
    name: str,
    filters: tuple[str, ...],
    form: str | None,
    no_resolve: bool,
    no_trunc: bool,
    quiet: bool,
) -> None:
    """List the tasks of STACK: the current ones and the earlier ones that they replaced."""
    wanted = task_filters(filters, _FILTERS)
    services = await services_of(session, name)
    if not services:
        raise await no_such_stack(session, name)
    tasks = await tasks_of(session, [service.id for service in services])
    names = hostnames((await session.control.ListNodes(ListNodesRequest())).nodes)
    tasks = await matching_tasks(session, wanted, tasks, names)
    print_tasks(tasks, names, form, quiet, no_trunc, no_resolve, compact=True)
