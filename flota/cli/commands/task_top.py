"""`flota task top`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import format_option
from flota.cli.groups import Command
from flota.terminal.output.screen import echo
from flota.terminal.output.tables import Column, print_rows, table_lines
from flota.terminal.session import Session, with_session
lazy from flota.v1.tasks_pb2 import TopRequest


@click.command(
    cls=Command,
    context_settings={"allow_interspersed_args": False},
    examples=["flota task top web.1", "flota task top web -eo pid,ppid,rss,args"],
)
@format_option
@click.argument("task", metavar="TASK|SERVICE[.SLOT]", shell_complete=completion.tasks)
@click.argument("arguments", nargs=-1, metavar="[PS OPTIONS]", type=click.UNPROCESSED)
@with_session
async def top(session: Session, task: str, arguments: tuple[str, ...], form: str | None) -> None:
    """Show the processes of a task, as ps on its node shows them (ps -ef unless other options are given)."""
    answer = await session.tasks.Top(TopRequest(task=task, ps_arguments=arguments))
    if form:
        rows = [dict(zip(answer.titles, process.values, strict=False)) for process in answer.processes]
        print_rows([Column(title, title) for title in answer.titles], rows, form)
        return
    echo(*table_lines([list(answer.titles), *(list(process.values) for process in answer.processes)]), exact=True)
