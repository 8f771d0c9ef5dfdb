"""The reference page of all commands and their flags, made from the commands themselves: `make docs`."""

import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import click

from flota.cli.main import root
from flota.cli.manual import walk

_HEAD = """\
# Commands

`make docs` generates this page from the commands' help. `flota COMMAND --help` and the manual pages
(`man flota-stack-deploy`) also have examples. A flag that several commands share is described under the first of them,
and the others link to it. [The command line](cli.md) has exit statuses, filters and formats.
"""


class Flag(NamedTuple):
    """A flag as --help shows it."""

    # The long names, including that of the negation.
    spellings: tuple[str, ...]
    usage: str
    description: str

    @property
    def meaning(self) -> tuple[str, ...]:
        """What two commands' flags have in common if they share a description. `--env-add` shares that of `--env`."""
        if self.description.startswith("Add: "):
            return self.spellings[0].removesuffix("-add"), self.description.removeprefix("Add: ")
        return self.spellings[0], self.description


def page(tree: click.Command = root) -> str:
    """The page, in Markdown."""
    described_under: dict[tuple[str, ...], str] = {}
    sections = [_HEAD]
    for context, command, _ in walk(click.Context(tree, info_name="flota"), tree):
        flags = list(_flags(context, command))
        for flag in flags:
            described_under.setdefault(flag.meaning, context.command_path)
        lines = [*_introduction(context, command), *_flag_lines(context.command_path, flags, described_under)]
        sections.append("\n".join(lines))
    return "".join(sections)


def _introduction(context: click.Context, command: click.Command) -> Iterator[str]:
    """Yield the heading, the usage of a command that takes arguments, and the description."""
    group = isinstance(command, click.Group)
    yield f"\n{'##' if group else '###'} {context.command_path}\n"
    pieces = command.collect_usage_pieces(context)
    if not group and pieces != ["[OPTIONS]"]:
        yield f"`{' '.join([context.command_path, *pieces])}`\n"
    paragraphs = [" ".join(part.split()) for part in (command.help or "").split("\n\n") if part.strip()]
    yield _text("\n\n".join(paragraphs)) + "\n"


def _flag_lines(path: str, flags: list[Flag], described_under: Mapping[tuple[str, ...], str]) -> Iterator[str]:
    """Yield a list of the flags that are described here. Its last item links to the descriptions of the others."""
    usages: dict[str, list[str]] = defaultdict(list)
    shared: dict[str, list[str]] = defaultdict(list)
    for flag in flags:
        first = described_under[flag.meaning]
        if first == path:
            usages[flag.description].append(f"`{flag.usage}`")
        else:
            shared[first].extend(f"`{name}`" for name in flag.spellings)
    for description, alike in usages.items():
        yield f"* {', '.join(alike)}: {_text(description)}"
    if shared:
        links = [f"[{', '.join(names)}](#{first.replace(' ', '-')})" for first, names in shared.items()]
        yield f"* Shared: {', '.join(links)}"
    if flags:
        yield ""


def _flags(context: click.Context, command: click.Command) -> Iterator[Flag]:
    """Yield the flags that the command's --help lists."""
    for parameter in command.get_params(context):
        if _is_flag(parameter) and (record := parameter.get_help_record(context)):
            negations = [name for name in parameter.secondary_opts if name.startswith("--")]
            yield Flag((max(parameter.opts, key=len), *negations), *record)


def _is_flag(parameter: click.Parameter) -> bool:
    return isinstance(parameter, click.Option) and "--help" not in parameter.opts


def _text(text: str) -> str:
    """Escape text so that Markdown sees neither markup nor links."""
    for mark in "*_<>[]":
        text = text.replace(mark, f"\\{mark}")
    return text


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(page())
