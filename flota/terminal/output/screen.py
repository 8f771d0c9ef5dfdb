"""The output layer: every line for people is escaped, reworded and wrapped here.

Names, errors and labels come from other users and nodes. Their control characters could forge or erase lines, so `echo`
prints them as `\\n` and `\\x1b`. Data for programs does not pass through `echo`, and is escaped only on a terminal.
The output of containers is never changed.
"""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, TextIO, cast

import click

from flota.specs.messages.wording import brief, readable
lazy from flota.terminal.output.wrapping import COLOUR, wrapped

# Control characters except tab, line separators, and bidirectional formatting characters.
_CONTROL = "[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]"
# The parameters of --format, --quiet and --no-trunc.
_EXACT_OUTPUT = ("form", "quiet", "no_trunc")


class Escaped(str):
    """A line that is ready to print: any colours in it are flota's own."""


def escaped(text: str) -> str:
    """Return the text as one line, with its control characters spelled out."""
    if isinstance(text, Escaped) or text.isprintable():
        return text
    return re.sub(_CONTROL, lambda match: ascii(match[0])[1:-1], text)


def is_for_people() -> bool:
    """Whether standard output is a terminal, and no option asks for exact values."""
    context = click.get_current_context(silent=True)
    return sys.stdout.isatty() and not (context is not None and any(map(context.params.get, _EXACT_OUTPUT)))


def width_of(stream: TextIO) -> int:
    """The columns of a terminal. 0 for a pipe, a file, or a terminal that has no size."""
    if not stream.isatty():
        return 0
    try:
        return int(os.environ.get("COLUMNS") or os.get_terminal_size(stream.fileno()).columns)
    except OSError, ValueError:
        return 0


def screen_lines(text: str, width: int, *, reword: bool = True) -> list[str]:
    """Return the lines that show `text` in `width` columns (0 = any)."""
    line = readable(escaped(text)) if reword else escaped(text)
    return wrapped(line, width) if width and (len(line) > width or not line.isascii()) else [line]


def echo(*lines: str, err: bool = False, exact: bool = False) -> None:
    """Print each argument as a line. `exact` lines may be read by programs, and are reworded only for people."""
    stream = sys.stderr if err else sys.stdout
    width, reword = width_of(stream), not exact or is_for_people()
    if err and not exact and stream.isatty():
        lines = tuple(map(brief, lines))
    text = "".join(f"{row}\n" for line in lines for row in screen_lines(line, width, reword=reword))
    if isinstance(stream, _Guarded):
        click.echo(text, stream.file, nl=False)
    else:
        click.echo(text, nl=False, err=err)


def echo_rendered(text: str, template: str) -> None:
    """Print the result of a --format template. A terminal gets only those colours that the template has."""
    if not sys.stdout.isatty():
        click.echo(text)
        return
    for number, part in enumerate(re.split(f"({COLOUR})", text)):
        order(part if number % 2 and part[1:] in template else _escaped_lines(part))
    click.echo()


def order(text: str) -> None:
    """Send one of flota's own control sequences."""
    stream = sys.stdout
    (stream.file if isinstance(stream, _Guarded) else stream).write(text)


def _escaped_lines(text: str) -> str:
    return "\n".join(map(escaped, text.split("\n")))


class _Guarded:
    """A terminal's text stream. Bytes written to its buffer are not filtered."""

    def __init__(self, file: Any) -> None:
        self.file = file

    def write(self, text: str) -> int:
        self.file.write(_escaped_lines(text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.file, name)


def replace_stream(name: str, file: TextIO) -> None:
    """Replace the file behind `sys.stdout` or `sys.stderr`. A terminal's output stays filtered."""
    stream = getattr(sys, name)
    if isinstance(stream, _Guarded):
        stream.file = file
    else:
        setattr(sys, name, file)


@contextmanager
def guarded() -> Iterator[None]:
    """Filter standard output and standard error, if they are terminals, for the duration of the block."""
    before = sys.stdout, sys.stderr
    sys.stdout, sys.stderr = (cast(TextIO, _Guarded(one)) if one.isatty() else one for one in before)
    try:
        yield
    finally:
        sys.stdout, sys.stderr = before
