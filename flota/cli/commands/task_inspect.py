"""`flota task inspect`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import inspect_format_option
from flota.cli.groups import Command
from flota.cli.inspection import inspect_each
from flota.client import lookup
from flota.terminal.session import Session, reads
lazy from flota.specs.docker_api import responses


@click.command(
    cls=Command,
    examples=["flota task inspect 3k1q8w2v0c9d", "flota task inspect --format '{{.Status.State}}' web.1"],
)
@inspect_format_option
@click.argument("tasks", nargs=-1, required=True, metavar="TASK...", shell_complete=completion.tasks)
@reads
async def inspect(session: Session, tasks: tuple[str, ...], form: str | None) -> None:
    """Show tasks as JSON in the format of Docker's API."""
    await inspect_each(session, "task", tasks, lookup.task, responses.task, form)
