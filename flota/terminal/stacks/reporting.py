"""Prints the progress of a deploy, a rollback or a removal, and the state that Ctrl-C leaves it in."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

import click

from flota.client.stacks.reporting import GroupingReporter
from flota.specs.messages.command_lines import shell_words
from flota.terminal.interrupts import continue_in_background
from flota.terminal.output.screen import echo
from flota.terminal.session import warn
lazy from flota.client.waiting import Display
lazy from flota.stacks.changes import not_deployed
lazy from flota.terminal.progress.progress import new_display


class Printer(GroupingReporter):
    """A Reporter that prints to the terminal. `quiet` hides the progress display."""

    def __init__(self, quiet: bool) -> None:
        super().__init__()
        self._quiet = quiet

    def say(self, text: str) -> None:
        echo(text)

    def warn(self, text: str) -> None:
        warn(text)

    def display(self, several: bool) -> Display | None:
        return None if self._quiet else new_display(several)


@contextmanager
def printing(stack: str, quiet: bool = False) -> Iterator[Printer]:
    """A printer for one run. After Ctrl-C it prints what is not deployed yet."""
    printer = Printer(quiet)
    printer.began_at = click.get_current_context().find_root().obj.began_at or printer.began_at
    try:
        yield printer
    except asyncio.CancelledError:
        if printer.pending:
            echo(f"Interrupted: {not_deployed(printer.pending)}.", err=True)
        if printer.accepted:
            continue_in_background(f"flota stack ps {shell_words(stack)}")
        raise
