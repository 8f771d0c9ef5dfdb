"""Escape sequences in untrusted names never reach the terminal."""

import io
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout

import click
import pytest

from flota.cli.main import main
from flota.cli.output.screen import guarded, order
from flota.cli.output.tables import Column, print_rows

NAME = "w1\x1b[2K\x1b]0;title\x07"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@contextmanager
def on_terminal() -> Iterator[Terminal]:
    made = Terminal()
    with redirect_stdout(made), redirect_stderr(made):
        yield made


def test_escape_sequences_in_names_are_replaced() -> None:
    with on_terminal() as terminal, guarded():
        print_rows([Column("Hostname", "HOSTNAME")], [{"Hostname": NAME}])
        print(NAME, file=sys.stderr)
        click.echo(click.style("red", fg="red") + "\tü")
        order("\x1b[H")
    said = "w1\N{REPLACEMENT CHARACTER}[2K\N{REPLACEMENT CHARACTER}]0;title\N{REPLACEMENT CHARACTER}\n"
    assert terminal.getvalue() == f"HOSTNAME\n{said}{said}\x1b[31mred\x1b[0m\tü\n\x1b[H"


def test_main_filters_escape_sequences_from_its_output() -> None:
    with on_terminal() as terminal:
        assert main(["config", "inspect", "--host", "unix:///\x1b]0;title\x07"]) != 0
        assert main(["--host", "unix:///\x1b]0;title\x07", "info"]) != 0
    assert "title" in terminal.getvalue()
    assert "\x1b" not in terminal.getvalue()


def test_piped_output_is_not_filtered(capsys: pytest.CaptureFixture[str]) -> None:
    with guarded():
        print(NAME)
    assert capsys.readouterr().out == f"{NAME}\n"
