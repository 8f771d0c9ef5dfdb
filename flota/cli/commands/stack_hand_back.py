"""`flota stack hand-back`."""

import click

from flota.cli import completion
from flota.cli.groups import Command
from flota.terminal.failures import BadFlag
from flota.terminal.session import Session, with_session
lazy from flota.admin.take_over.hand_back import command
lazy from flota.admin.take_over.hand_back.plan import Side


@click.command(cls=Command, examples=["flota stack hand-back --dry-run shop", "flota stack hand-back shop"])
@click.option(
    "--data",
    type=click.Choice(["flota", "docker"]),
    help="Whose data the project goes on with (default: flota's, unless Docker may have run the project since).",
)
@click.option("--dry-run", is_flag=True, help="Show the plan without executing it; exit status 2 if there is one.")
@click.option("--format", "form", type=click.Choice(["json", "yaml"]), help="Print the plan as JSON or YAML.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
@click.argument("name", metavar="STACK", shell_complete=completion.stacks)
@with_session
async def hand_back(session: Session, name: str, data: str | None, dry_run: bool, form: str | None, yes: bool) -> None:
    """Return a stack to this machine's Docker, from which `stack deploy --take-over` has taken it.

    The stack's volumes are copied to Docker, it is removed, and Docker's containers start again. Docker's former data
    is kept beside the new. Run the command as root. If it is interrupted, run it again.
    """
    if form and not dry_run:
        raise BadFlag("--format goes with --dry-run")
    await command.hand_back(session, name, Side(data) if data else None, dry_run=dry_run, form=form, yes=yes)
