"""Locates the manual, and checks command lines against the command tree."""

import re
from itertools import pairwise
from pathlib import Path

import click

from flota.cli.main import root
from flota.lab.__main__ import lab

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
FENCED = re.compile(r"^```.*?\n(.*?)^```", re.DOTALL | re.MULTILINE)


def unknown(words: list[str]) -> str:
    """The first command or flag that flota lacks."""
    command: click.Command = root
    context = click.Context(root)
    for before, word in pairwise(["", *words]):
        if found := re.match(r"--[a-z][\w-]*|-[a-zA-Z]+", word):
            known = {name for each in command.get_params(context) for name in (*each.opts, *each.secondary_opts)}
            given = {found[0]} if word.startswith("--") else {f"-{letter}" for letter in found[0][1:]}
            if given - known and not context.ignore_unknown_options:
                return f"{command.name} {found[0]}"
        elif isinstance(command, click.Group) and re.fullmatch("[a-z][a-z-]+", word) and not before.startswith("-"):
            inner = lab if word == "lab" else command.get_command(context, word)
            if inner is None:
                return f"{command.name} {word}"
            command, context = inner, click.Context(inner, **inner.context_settings)
        elif not context.allow_interspersed_args or word == "--":
            break  # the rest belongs to a container
    return ""
