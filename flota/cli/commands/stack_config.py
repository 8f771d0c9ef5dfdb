"""`flota stack config`."""

import click

from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.cli.stack.project import file_options, project_of
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
lazy from flota.cli.stack.choice import choose_for_any_stack
lazy from flota.specs.messages.diagnostics import diagnostic_of
lazy from flota.stacks.compose.swarm_values import compares_with_swarm
lazy from flota.stacks.compose.writing import to_yaml
lazy from flota.stacks.errors import ComposeError
lazy from flota.stacks.translation.stack import translate
lazy from flota.terminal.output.objects import print_compose


@click.command(
    cls=Command,
    examples=[
        "flota stack config -c compose.yml -c production.yml",
        "flota stack config --skip-interpolation -c compose.yml",
    ],
)
@file_options
@click.option("--skip-interpolation", is_flag=True, help="Do not replace variables.")
@data_format_option
def config(
    files: tuple[str, ...],
    env_files: tuple[str, ...],
    profiles: tuple[str, ...],
    skip_interpolation: bool,
    form: str | None,
) -> None:
    """Print the resulting Compose file: merged, checked, with variables substituted and short forms expanded."""
    choice = choose_for_any_stack(files, env_files)
    try:
        project = project_of(
            choice.paths, choice.sources, choice.env_files, profiles, choice.name, with_variables=not skip_interpolation
        )
        warnings = project.warnings
        if not skip_interpolation:
            # Refuse files that could not be deployed.
            warnings = translate(project, project.name or "stack", preview=True).warnings
    except ComposeError as error:
        raise CommandFailed(diagnostic_of(error)) from None
    print_compose(to_yaml(project.tree, escape=not skip_interpolation), form)
    for warning in warnings:
        if not compares_with_swarm(warning):
            echo(f"Warning: {warning}", err=True)
