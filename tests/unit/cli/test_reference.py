"""The command reference matches the commands' help."""

from pathlib import Path

from flota.cli.reference import page

PAGE = Path(__file__).parents[3] / "docs/reference/commands.md"


def test_the_page_is_current():
    assert PAGE.read_text() == page(), "run `make docs`"
