"""The command reference matches the commands' help."""

from pathlib import Path

import click

from flota.cli.reference import page

PAGE = Path(__file__).parents[3] / "docs/reference/commands.md"


def test_the_page_is_current():
    assert PAGE.read_text() == page(), "run `make docs`"


def sections(**commands):
    """Return the page's section of each command, which is given as a list of its flags."""
    tree = click.Group(commands=[click.Command(name, params=flags) for name, flags in commands.items()])
    return dict(section.split("\n", 1) for section in page(tree).split("### flota ")[1:])


def test_a_shared_flag_is_described_once_and_linked():
    follow = click.Option(["-f", "--follow"], is_flag=True, help="Keep printing.")
    tail = click.Option(["--tail"], help="The last lines.")
    found = sections(events=[follow], logs=[follow, tail], stats=[follow, tail])
    assert "* `-f, --follow`: Keep printing.\n" in found["events"]
    assert "* `--tail TEXT`: The last lines.\n* Shared: [`--follow`](#flota-events)\n" in found["logs"]
    assert "* Shared: [`--follow`](#flota-events), [`--tail`](#flota-logs)\n" in found["stats"]
    assert "".join(found.values()).count("Keep printing.") == 1


def test_a_flag_with_another_meaning_is_described_again():
    found = sections(
        prune=[click.Option(["--force"], is_flag=True, help="Do not ask.")],
        update=[click.Option(["--force"], is_flag=True, help="Replace all tasks.")],
    )
    assert "* `--force`: Replace all tasks.\n" in found["update"]
    assert "Shared" not in found["update"]


def test_an_update_links_to_the_flags_of_a_creation_and_loses_no_spelling():
    found = sections(
        create=[click.Option(["--env"], help="A variable."), click.Option(["--init"], is_flag=True, help="Run init.")],
        update=[
            click.Option(["--env-add"], help="Add: A variable."),
            click.Option(["--env-rm"], metavar="KEY", help="Remove."),
            click.Option(["--dns-rm"], metavar="ADDRESS", help="Remove."),
            click.Option(["--init/--no-init"], help="Run init."),
        ],
    )
    assert "* `--env-rm KEY`, `--dns-rm ADDRESS`: Remove.\n" in found["update"]
    assert "* Shared: [`--env-add`, `--init`, `--no-init`](#flota-create)\n" in found["update"]
