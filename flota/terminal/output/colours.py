"""Colours are for terminals: off when the output is piped, when NO_COLOR is set (https://no-color.org) or TERM=dumb."""

import os
import sys

import click

from flota.terminal.output.screen import Escaped, escaped


def wanted() -> bool:
    """Whether to colour standard output."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def painted(text: str, colour: str, rest: str = "") -> str:
    """A whole line for `echo`: `text` in a colour, if colours are on, and then `rest`."""
    return Escaped(click.style(escaped(text), fg=colour) + escaped(rest)) if wanted() else text + rest
