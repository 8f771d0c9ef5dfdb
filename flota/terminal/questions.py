"""Questions that a command asks before it acts."""

import sys
from typing import BinaryIO

import click

from flota.terminal.content import read_line
from flota.terminal.output.screen import echo


def confirmed(warning: str, force: bool) -> bool:
    """Whether the user agrees; asks unless --force was given."""
    if force:
        return True
    echo(f"WARNING! {warning}", err=True)
    return click.confirm("Are you sure you want to continue?", err=True)


def read_unlock_key(file: BinaryIO | None) -> str:
    """Read the unlock key from the file, or else from standard input or a prompt."""
    if file is not None:
        return read_line(file)
    if not sys.stdin.isatty():
        return read_line(sys.stdin.buffer)
    return str(click.prompt("Please enter the unlock key the swarm had then", hide_input=True, err=True)).strip()
