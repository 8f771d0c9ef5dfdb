"""`flota stack ps`."""

from __future__ import annotations

import click

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import filter_option, format_option, no_resolve_option, no_trunc_option, quiet_option
from flota.cli.arguments.task_filters import check_states, passes
from flota.cli.groups import Command
from flota.cli.session import Session, reads
from flota.client.names import no_such_stack

_FILTERS = ("id", "name", "node", "desired-state")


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
    wanted = Filters(filters, _FILTERS)
    check_states(wanted)
    from flota.cli.output.tasks import hostnames, print_tasks
    from flota.client.stacks.inventory import services_of, tasks_of
    from flota.v1.control_pb2 import ListNodesRequest

    services = await services_of(session, name)
    if not services:
        raise await no_such_stack(session, name)
    tasks = await tasks_of(session, [service.id for service in services])
    names = hostnames((await session.control.ListNodes(ListNodesRequest())).nodes)
    print_tasks(
        [task for task in tasks if passes(task, wanted, names)], names, form, quiet, no_trunc, no_resolve, compact=True
    )
