"""Options that the volume commands share."""

from collections.abc import Callable

import click

from flota.cli import completion
from flota.cli.arguments.options import F


def node_option(text: str = "Node to ask instead of this one.") -> Callable[[F], F]:
    return click.option("--node", default="", metavar="NODE", help=text, shell_complete=completion.nodes)
