"""Prints once why tasks find no node, although a warning, the progress and the final error each have the cause.

Standard output and standard error share one record only if they lead to the same file, so each file is complete.
"""

import os
import sys
from collections import defaultdict

from flota.cli.output.screen import echo
from flota.specs.status_phrases import NO_SUITABLE_NODE, placement_failures
from flota.specs.wording import PLACEMENT_HINT

# By whether they went to standard error's file: the causes and hints that the command has printed.
_printed = defaultdict[bool, set[str]](set)


def forget() -> None:
    """Begin a new command."""
    _printed.clear()


def remember(line: str, *, err: bool) -> None:
    """Record a line that was printed."""
    _printed_to(err).update([line] if PLACEMENT_HINT in line else placement_failures(line))


def echo_new(*lines: str, err: bool = False) -> None:
    """Print the lines without known hints, and without the details of a known cause."""
    printed = _printed_to(err)
    causes = {cause for text in (*printed, *lines) for cause in placement_failures(text)}
    # With different causes, the reader could not tell which details were left out.
    known = causes.pop() if len(causes) == 1 and causes <= printed else ""
    for line in lines:
        if line not in printed:
            echo(line.replace(known, NO_SUITABLE_NODE) if known else line, err=err)
    for line in lines:
        remember(line, err=err)


def _printed_to(err: bool) -> set[str]:
    try:
        return _printed[err or os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())]
    except (OSError, ValueError):
        return _printed[sys.stdout is sys.stderr]
