"""Options that the volume commands share."""

import click

from flota.cli import completion

node_option = click.option(
    "--node", default="", metavar="NODE", help="Node to ask instead of this one.", shell_complete=completion.nodes
)
