"""Prints a hint, and why tasks find no node, once, although a warning, the progress and the final error each have it.

Standard output and standard error share one record only if they lead to the same file, so each file is complete.
"""

import os
import sys
from collections import defaultdict

from flota.terminal.output.screen import echo
lazy from flota.specs.messages.status_phrases import NO_SUITABLE_NODE, placement_failures

# By whether they went to standard error's file: the lines and causes that the command has printed.
_printed = defaultdict[bool, set[str]](set)
# Likewise: the remarks on ports that the command has shown, which are parts of longer messages.
_remarks = defaultdict[bool, set[str]](set)


def forget() -> None:
    """Begin a new command."""
    _printed.clear()
    _remarks.clear()


def remember(line: str, *, err: bool) -> None:
    """Record a line that was printed."""
    _printed_to(err).update([line, *placement_failures(line)])


def remember_remark(remark: str) -> None:
    """Record that standard output shows a remark. Later lines are printed without it."""
    _remarks[_is_error_file(err=False)].add(remark)


def without_remarks(line: str, *, err: bool) -> str:
    """Return the line without the remarks that its file has shown."""
    for remark in _remarks[_is_error_file(err)]:
        line = line.replace(remark, "")
    return line


def echo_new(*lines: str, err: bool = False) -> None:
    """Print the lines that are new, and without the details of a known cause."""
    printed = _printed_to(err)
    causes = {cause for text in (*printed, *lines) for cause in placement_failures(text)}
    # With different causes, the reader could not tell which details were left out.
    known = causes.pop() if len(causes) == 1 and causes <= printed else ""
    for line in lines:
        if line not in printed:
            shortened = line.replace(known, NO_SUITABLE_NODE) if known else line
            echo(without_remarks(shortened, err=err), err=err)
    for line in lines:
        remember(line, err=err)


def _printed_to(err: bool) -> set[str]:
    return _printed[_is_error_file(err)]


def _is_error_file(err: bool) -> bool:
    try:
        return err or os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except OSError, ValueError:
        return sys.stdout is sys.stderr
