"""`flota stack diff`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.cli.stack.project import file_options, ship_option
from flota.terminal.session import Session, with_session
lazy from flota.cli.stack.choice import choose
lazy from flota.cli.stack.preparation import prepare
lazy from flota.client.stacks.actions import plan
lazy from flota.client.stacks.reporting import Options
lazy from flota.terminal.stacks.planning import show_plan, warn_of_files
lazy from flota.terminal.stacks.shipping import ship_files


@click.command(
    cls=Command,
    examples=[
        "flota stack diff -c compose.yml shop",
        "flota stack diff -c compose.yml --prune --format json shop | jq '.steps[] | select(.restarts) | .name'",
    ],
)
@file_options
@ship_option
@click.option("--prune", is_flag=True, help="Compare as `stack deploy --prune` would.")
@data_format_option
@click.argument("name", required=False, metavar="[STACK]", shell_complete=completion.stacks)
@with_session
async def diff(
    session: Session,
    files: tuple[str, ...],
    env_files: tuple[str, ...],
    profiles: tuple[str, ...],
    name: str | None,
    shipping: bool,
    prune: bool,
    form: str | None,
) -> None:
    """Show what deploying the files would change, without changing anything.

    The exit status is 0 without changes, 2 with changes, 1 when the command fails.
    """
    choice = await choose(session, files, env_files, name)
    stack = await prepare(session, choice, profiles, preview=True, shipping=shipping)
    stack.requires_sources = True
    shown = warn_of_files(stack.warnings)
    if stack.shipments or stack.local_data:
        await ship_files(session, stack, preview=True)
    show_plan(*await plan(session, stack, Options(prune=prune)), form, shown)
