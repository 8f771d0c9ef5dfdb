"""`flota node inspect`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import inspect_format_option, pretty_option
from flota.cli.groups import Command
from flota.cli.inspection import inspect_each
from flota.client import lookup
from flota.terminal.session import Session, reads
lazy from flota.cli.output.pretty_node import pretty_node
lazy from flota.specs.docker_api.responses import node as shape


@click.command(
    cls=Command,
    examples=[
        "flota node inspect self",
        "flota node inspect --pretty w1",
        "flota node inspect --format '{{.Status.Addr}}' w1 w2",
    ],
)
@inspect_format_option
@pretty_option
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=completion.nodes)
@reads
async def inspect(session: Session, nodes: tuple[str, ...], form: str | None, pretty: bool) -> None:
    """Show nodes as JSON in the format of Docker's API, or with --pretty as text.

    `self` is the node you are connected to.
    """
    await inspect_each(session, "node", nodes, lookup.node, shape, form, pretty_node if pretty else None)
