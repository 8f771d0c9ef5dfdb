"""A terminal within the test's process. Its width is the variable COLUMNS."""

import io
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout

from flota.cli.main import main


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@contextmanager
def on_terminal() -> Iterator[Terminal]:
    made = Terminal()
    with redirect_stdout(made), redirect_stderr(made):
        yield made


def screen_of(*argv: str) -> str:
    """What a command writes to a terminal."""
    with on_terminal() as terminal:
        main(list(argv))
    return terminal.getvalue()
