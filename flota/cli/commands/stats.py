"""`flota stats`."""

import sys

import click

from flota.cli import completion
from flota.cli.arguments.options import format_option
from flota.cli.groups import Command
from flota.terminal.session import Session, with_session
lazy from flota.cli.streams.stats import Board, once, watch


@click.command(
    cls=Command,
    streams=True,
    examples=[
        "flota stats",
        "flota stats --no-stream web db.1",
        "flota stats --format '{{.Name}} {{.CPUPerc}} {{.MemUsage}}'",
    ],
)
@click.option("--no-stream", is_flag=True, help="Print the figures once.")
@click.option("--no-trunc", is_flag=True, help="Do not shorten IDs.")
@format_option
@click.argument("tasks", nargs=-1, metavar="[TASK|SERVICE.SLOT...]", shell_complete=completion.tasks)
@with_session
async def stats(session: Session, tasks: tuple[str, ...], no_stream: bool, no_trunc: bool, form: str | None) -> None:
    """Show the resource usage of tasks: CPU, memory, network, disks, processes. Default: all running tasks.

    A service's name selects only one of its running tasks.
    """
    board = Board(form, no_trunc)
    if no_stream:
        await once(session, tasks, board)
    else:
        await watch(session, tasks, board, live=sys.stdout.isatty())
