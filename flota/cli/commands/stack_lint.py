"""`flota stack lint`."""

import os

import click

from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.cli.stack.project import file_options, project_of
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
lazy from flota.cli.stack.choice import Choice, choose_for_preview
lazy from flota.specs.findings import Finding, Severity
lazy from flota.specs.messages.diagnostics import diagnostic_of
lazy from flota.stacks.compose.dotenv import layered
lazy from flota.stacks.compose.limits import OverLimit, limited
lazy from flota.stacks.compose.loading import PROJECT_NAME, documents_of, project_folder, read_filled, with_env_files
lazy from flota.stacks.compose.swarm_values import compares_with_swarm
lazy from flota.stacks.compose.validation import problems
lazy from flota.stacks.errors import ComposeError
lazy from flota.stacks.lint import RULES, find_all, in_order, is_mistake, line_of, oversized
lazy from flota.stacks.translation.keys import UNBUILT
lazy from flota.stacks.translation.stack import translate
lazy from flota.terminal.output.objects import print_data

FOUND = 1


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

    The exit status is 1 if there are any. Notes do not count.
    """
    known = (*RULES, "decimal-mode", "ignored", "error")
    for rule in ignored:
        if rule not in known:
            raise BadFlag(f"invalid --ignore {rule!r}: the rules are {', '.join(sorted(known))}")
    found = [each for each in _found(choose_for_preview(files, env_files), profiles) if each.code not in ignored]
    if form is not None:
        print_data(list(map(_data, found)), form)
    else:
        for each in found:
            echo(line_of(each))
    if any(map(is_mistake, found)):
        raise click.exceptions.Exit(FOUND)


def _found(choice: Choice, profiles: tuple[str, ...]) -> list[Finding]:
    """Return all structural errors in the files; otherwise the first other error; otherwise the lint findings."""
    paths, sources, env_files = choice.paths, choice.sources, choice.env_files
    errors: list[ComposeError] = []
    documents = []
    try:
        environment = with_env_files(os.environ, project_folder(paths[0]), env_files)
    except ComposeError as error:
        raise CommandFailed(diagnostic_of(error)) from None
    if choice.name:
        environment = layered(environment, {PROJECT_NAME: choice.name})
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
            project = project_of(paths, sources, env_files, profiles, choice.name)
            stack = translate(project, project.name or "stack", preview=True)
        except ComposeError as error:
            errors.append(error)
    if errors:
        return in_order(
            Finding(each.message, file=each.file, line=each.line, key=each.key, code="error") for each in errors
        )
    warnings = [_of_warning(text, paths[0]) for text in stack.warnings if not compares_with_swarm(text)]
    return [*warnings, *oversized(project, stack), *find_all(project, documents)]


def _of_warning(warning: str, file: str) -> Finding:
    """Convert a deploy's warning to a finding of the rule "ignored". One without a line is attributed to `file`."""
    known = Finding.of(warning)
    # Whether to build is the choice of a deploy.
    severity = Severity.NOTE if known.code == UNBUILT else known.severity
    if known.file and known.line:
        return Finding(str(known.but(file="")), severity, file=known.file, line=known.line, code="ignored")
    return Finding(str(known), severity, file=file, code="ignored")


def _data(finding: Finding) -> dict[str, object]:
    return {
        "file": finding.file,
        "line": finding.line,
        "key": finding.key,
        "rule": finding.code,
        "message": finding.text,
    }
