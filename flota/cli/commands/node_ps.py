"""`flota node ps`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import filter_option, format_option, no_resolve_option, no_trunc_option, quiet_option
from flota.cli.groups import Command
from flota.client import lookup
from flota.terminal.failures import fail_with
from flota.terminal.session import Session, reads
lazy from flota.cli.arguments.object_filters import matching_tasks, task_filters
lazy from flota.terminal.output.tasks import hostnames, print_tasks
lazy from flota.v1.control_pb2 import ListFilters, ListNodesRequest, ListTasksRequest

_FILTERS = ("id", "name", "label", "desired-state")


@click.command(
    cls=Command,
    examples=["flota node ps", "flota node ps w1 w2", "flota node ps --filter desired-state=running self"],
)
@filter_option(*_FILTERS)
@format_option
@no_resolve_option
@no_trunc_option
@quiet_option()
@click.argument("nodes", nargs=-1, metavar="[NODE...]", shell_complete=completion.nodes)
@reads
async def ps(
    session: Session,
    nodes: tuple[str, ...],
    filters: tuple[str, ...],
    form: str | None,
    no_resolve: bool,
    no_trunc: bool,
    quiet: bool,
) -> None:
    """List the tasks on nodes (default: self, the node you are connected to)."""
    wanted = task_filters(filters, _FILTERS)
    found, failures = await lookup.each(session, lookup.node, nodes or ("self",))
    if found:
        request = ListTasksRequest(filters=ListFilters(node_ids=[node.id for node in found]))
        answer, listed = await session.gather(
            session.control.ListTasks(request), session.control.ListNodes(ListNodesRequest())
        )
        names = hostnames(listed.nodes)
        tasks = await matching_tasks(session, wanted, answer.tasks, names)
        print_tasks(tasks, names, form, quiet, no_trunc, no_resolve)
    fail_with(failures)
