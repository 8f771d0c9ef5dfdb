"""`flota task ls`."""

import click

from flota.cli.arguments.options import filter_option, format_option, no_resolve_option, no_trunc_option, quiet_option
from flota.cli.groups import Command
from flota.terminal.session import Session, reads
lazy from flota.cli.arguments.object_filters import matching_tasks, task_filters
lazy from flota.specs.task_states import is_terminal, is_wanted
lazy from flota.terminal.output.tasks import hostnames, print_tasks
lazy from flota.v1.control_pb2 import ListNodesRequest, ListTasksRequest

_FILTERS = ("id", "name", "node", "label", "desired-state")


@click.command(
    cls=Command,
    examples=["flota task ls", "flota task ls --all --filter node=w1", "flota task ls -q --filter name=web"],
)
@click.option("-a", "--all", "everything", is_flag=True, help="Include tasks that have ended or are stopping.")
@filter_option(*_FILTERS)
@format_option
@no_resolve_option
@no_trunc_option
@quiet_option()
@reads
async def ls(
    session: Session,
    everything: bool,
    filters: tuple[str, ...],
    form: str | None,
    no_resolve: bool,
    no_trunc: bool,
    quiet: bool,
) -> None:
    """List the tasks of the whole swarm that are running or about to run."""
    wanted = task_filters(filters, _FILTERS)
    answer, listed = await session.gather(
        session.control.ListTasks(ListTasksRequest()), session.control.ListNodes(ListNodesRequest())
    )
    names = hostnames(listed.nodes)
    everything = everything or any(one.startswith("desired-state") for one in filters)
    tasks = [task for task in answer.tasks if everything or (is_wanted(task) and not is_terminal(task))]
    print_tasks(await matching_tasks(session, wanted, tasks, names), names, form, quiet, no_trunc, no_resolve)
