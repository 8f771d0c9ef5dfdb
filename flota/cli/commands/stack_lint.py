"""`flota stack lint`."""

import os
import re

import click

from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.cli.stack.project import file_options, project_of, read_sources
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
lazy from flota.stacks.compose.limits import OverLimit, limited
lazy from flota.stacks.compose.loading import Source, documents_of, project_folder, read_filled, with_env_files
lazy from flota.stacks.compose.swarm_values import compares_with_swarm
lazy from flota.stacks.compose.validation import problems
lazy from flota.stacks.errors import ComposeError
lazy from flota.stacks.lint import RULES, Finding, find_all, oversized
lazy from flota.stacks.translation.stack import translate
lazy from flota.terminal.output.objects import print_data

FOUND = 1
# FILE:LINE: MESSAGE
_PLACED = re.compile(r"([^:]+):(\d+): (.*)")


@click.command(
    cls=Command,
    examples=[
        "flota stack lint -c compose.yml",
        "flota stack lint --ignore moving-image -c compose.yml -c production.yml",
    ],
)
@file_options
@click.option("--ignore", "ignored", multiple=True, metavar="RULE", help="Ignore the findings of this rule.")
@data_format_option
def lint(
    files: tuple[str, ...],
    env_files: tuple[str, ...],
    profiles: tuple[str, ...],
    ignored: tuple[str, ...],
    form: str | None,
) -> None:
    """Check Compose files for mistakes, including some that do not prevent a deploy.

    The exit status is 1 if there are any.
    """
    known = (*RULES, "decimal-mode", "ignored", "error")
    for rule in ignored:
        if rule not in known:
            raise BadFlag(f"invalid --ignore {rule!r}: the rules are {', '.join(sorted(known))}")
    paths, sources = read_sources(files)
    found = [each for each in _found(paths, sources, env_files, profiles) if each.rule not in ignored]
    if form is not None:
        print_data([vars(each) for each in found], form)
    else:
        for each in found:
            echo(str(each))
    if found:
        raise click.exceptions.Exit(FOUND)


def _found(
    paths: list[str], sources: list[Source], env_files: tuple[str, ...], profiles: tuple[str, ...]
) -> list[Finding]:
    """Return all structural errors in the files; otherwise the first other error; otherwise the lint findings."""
    errors: list[ComposeError] = []
    documents = []
    try:
        environment = with_env_files(os.environ, project_folder(paths[0]), env_files)
    except ComposeError as error:
        raise CommandFailed(str(error)) from None
    try:
        with limited():
            for source in documents_of(sources):
                try:
                    documents.append(read_filled(source, environment)[0])
                    errors += problems(documents[-1])
                except OverLimit:
                    raise
                except ComposeError as error:
                    errors.append(error)
    except OverLimit as error:
        errors = [error]
    if not errors:
        try:
            project = project_of(paths, sources, env_files, profiles)
            stack = translate(project, project.name or "stack", preview=True)
        except ComposeError as error:
            errors.append(error)
    if errors:
        return sorted(Finding(each.file, each.line, each.key, "error", each.message) for each in errors)
    warnings = [_of_warning(text, paths[0]) for text in stack.warnings if not compares_with_swarm(text)]
    return [*warnings, *oversized(project, stack), *find_all(project, documents)]


def _of_warning(text: str, file: str) -> Finding:
    """Convert a deploy warning to a finding. A warning without a FILE:LINE prefix is attributed to `file`."""
    placed = _PLACED.fullmatch(text)
    return (
        Finding(placed[1], int(placed[2]), "", "ignored", placed[3])
        if placed
        else Finding(file, 0, "", "ignored", text)
    )
