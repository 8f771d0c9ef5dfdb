"""`flota lab …`: execs `python -m flota.lab`, because flota.cli must not import flota.lab."""

import os
import sys

import click

from flota.terminal.failures import require_linux


@click.command(
    add_help_option=False,
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def lab(arguments: tuple[str, ...]) -> None:
    """Run a whole swarm on this machine, for trials and tests."""
    require_linux("a lab")
    os.execv(sys.executable, [sys.executable, "-P", "-m", "flota.lab", *arguments])
