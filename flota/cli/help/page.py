"""Lays out --help: usage, description, examples, then commands and options under their headings.

Click's own layout has no headings, and breaks flags at their hyphens.
"""

import inspect
import sys
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

import click

from flota.cli.help import sections
from flota.terminal.output.screen import width_of
from flota.terminal.output.wrapping import filled, wrapped_command

type Row = tuple[str, str]

_PIPE_WIDTH, _MAX_WIDTH = 80, 120
# A longer term has its description on the next line.
_MAX_TERM = 32


def help_page(ctx: click.Context, examples: Sequence[str] = (), commands: Sequence[Row] = ()) -> str:
    """Return the help of the context's command. `commands` are a group's names and descriptions."""
    command, path = ctx.command, ctx.command_path.partition(" ")[2]
    width = min(width_of(sys.stdout) or _PIPE_WIDTH, _MAX_WIDTH)
    lines = filled(" ".join(["Usage:", ctx.command_path, *command.collect_usage_pieces(ctx)]), width, len("Usage: "))
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        lines += ["", *filled("  " + " ".join(paragraph.split()), width, 2)]
    if examples := examples or sections.GROUP_EXAMPLES.get(path, ()):
        lines += ["", "Examples:", *(line for example in examples for line in _example(example, width_of(sys.stdout)))]
    options = {
        max(option.opts, key=len).lstrip("-"): row
        for option in command.get_params(ctx)
        if isinstance(option, click.Option) and (row := option.get_help_record(ctx))
    }
    if commands:
        lines += _listing("Commands", {row[0]: row for row in commands}, sections.COMMANDS.get(path, {}), width)
    return "\n".join([*lines, *_listing("Options", options, sections.OPTIONS.get(path, {}), width)])


def _listing(title: str, rows: Mapping[str, Row], headings: sections.Sections, width: int) -> Iterator[str]:
    """Yield one list. Its headings are indented, because programs read the list up to the next unindented line."""
    yield from ("", f"{title}:")
    term_width = _term_width(list(rows.values()))
    for number, (heading, group) in enumerate(_grouped(rows, headings)):
        if number:
            yield ""
        if headings:
            yield f" {heading}:"
        yield from _definitions(group, term_width, width)


def _example(example: str, width: int) -> list[str]:
    if not width:
        return [f"  {example}"]
    command, _, comment = example.partition(" # ")
    if comment and len(example) + 2 > width:
        return [f"  # {comment}", *wrapped_command(f"  {command.rstrip()}", width)]
    return wrapped_command(f"  {example}", width)


def _grouped(rows: Mapping[str, Row], headings: sections.Sections) -> Iterator[tuple[str, list[Row]]]:
    left = dict(rows)
    for heading, patterns in headings.items():
        if found := [left.pop(name) for pattern in patterns.split() for name in list(left) if _matches(name, pattern)]:
            yield heading, found
    if left:
        yield "Other", list(left.values())


def _matches(name: str, pattern: str) -> bool:
    name = name.removesuffix("-add").removesuffix("-rm")
    return fnmatchcase(name, pattern) if "*" in pattern else name == pattern


def _term_width(rows: Sequence[Row]) -> int:
    return max((len(term) for term, _ in rows if len(term) <= _MAX_TERM), default=_MAX_TERM)


def _definitions(rows: Sequence[Row], term_width: int, width: int) -> Iterator[str]:
    # A list of keys that is wider than the column breaks after its commas.
    word = rf"\s*(?:(?=\S{{{max(1, width - term_width - 3)}}})[^\s,]*,|\S+)"
    for term, text in rows:
        if len(term) > term_width:
            yield from filled(f"  {term}", width, 6)
            term = ""
        yield from filled(f"  {term:<{term_width}}  {text}", width, term_width + 4, word)
