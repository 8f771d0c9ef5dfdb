"""`flota stack history` and `flota stack rollback`: list earlier deployments and roll back to one."""

from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import (
    detach_option,
    format_option,
    no_trunc_option,
    quiet_option,
    row_filter_option,
    timeout_option,
)
from flota.cli.groups import Command
from flota.client.names import no_such_stack
from flota.client.text.formatting import ellipsis, since
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.session import Session, with_session
lazy from flota.client.stacks import actions, inventory
lazy from flota.client.stacks.inventory import Revision
lazy from flota.client.stacks.reporting import Options
lazy from flota.client.stacks.rollback_target import rollback_target
lazy from flota.terminal.output.tables import Column, print_rows
lazy from flota.terminal.stacks.planning import show_plan
lazy from flota.terminal.stacks.reporting import printing

_LONGEST = 60


@click.command(
    cls=Command,
    examples=[
        "flota stack history shop",
        "flota stack history --format '{{.Revision}} {{.Source}}: {{.Changes}}' shop",
        "flota stack history --no-trunc --format json shop",
    ],
)
@row_filter_option("revision", "by", "outcome")
@format_option
@no_trunc_option
@quiet_option("Print only revision numbers.")
@click.argument("name", metavar="STACK", shell_complete=completion.stacks)
@with_session
async def history(session: Session, name: str, form: str | None, no_trunc: bool, quiet: bool, filters: Filters) -> None:
    """List the revisions of STACK, the newest first.

    Every deploy that changed something adds a revision; the newest 10 are kept.
    """
    revisions = await inventory.history(session, name)
    if not revisions:
        if not await inventory.inventory(session, name):
            raise await no_such_stack(session, name)
        raise CommandFailed(f"stack {name} has no history: it was not deployed with this version of flota")
    columns = (
        Column("Revision", "REVISION"),
        Column("DeployedAt", "DEPLOYED"),
        Column("By", "BY"),
        Column("Source", "SOURCE"),
        Column("Changes", "CHANGES"),
        Column("Outcome", "OUTCOME"),
    )
    rows = [_row(kept, no_trunc) for kept in revisions]
    print_rows(
        columns, filters.rows(rows), form, quiet, {"Services": "SERVICES", "Warnings": "WARNINGS"}, key="Revision"
    )
    if form is None and not quiet:
        for warning in revisions[0].revision.warnings:
            session.warn(f"revision {revisions[0].revision.revision}: {warning}")


def _row(kept: Revision, no_trunc: bool) -> dict[str, Any]:
    revision = kept.revision

    def short(text: str) -> str:
        return text if no_trunc else ellipsis(text, _LONGEST)

    return {
        "Revision": str(revision.revision),
        "DeployedAt": since(revision.deployed_at),
        "By": revision.deployed_by,
        "Source": short(revision.source),
        "Changes": revision.summary,
        "Outcome": short(kept.outcome),
        "Services": str(len(revision.services)),
        "Warnings": "; ".join(revision.warnings),
    }


@click.command(
    cls=Command,
    examples=[
        "flota stack rollback shop",
        "flota stack rollback --to 3 --dry-run shop",
        "flota stack rollback --to 3 shop",
    ],
)
@click.option(
    "--to",
    type=click.IntRange(min=1),
    metavar="REVISION",
    help="Revision to roll back to (default: the latest earlier one that has worked).",
    shell_complete=completion.stack_revisions,
)
@click.option(
    "--dry-run",
    "--plan",
    "plan",
    is_flag=True,
    help="Show the changes without making them; exit status 2 if there are any.",
)
@click.option("--format", "form", type=click.Choice(["json", "yaml"]), help="Print the plan as JSON or YAML.")
@click.option("--with-registry-auth", is_flag=True, help="Send your registry credentials to the workers.")
@detach_option
@timeout_option
@click.option("-q", "--quiet", is_flag=True, help="Do not show progress.")
@click.argument("name", metavar="STACK", shell_complete=completion.stacks)
@with_session
async def rollback(
    session: Session,
    name: str,
    to: int | None,
    plan: bool,
    form: str | None,
    with_registry_auth: bool,
    detach: bool,
    stall_timeout: float | None,
    quiet: bool,
) -> None:
    """Roll STACK back to an earlier revision.

    Restores services with the secrets and configs they had then, and removes services that were added later. A rollback
    is a new revision, so it can be rolled back, too. Volumes and their data are not changed.
    """
    revisions = await inventory.history(session, name)
    if not revisions:
        raise CommandFailed(f"stack {name} has no history (flota stack history {shell_words(name)})")
    if to is None and len(revisions) < 2:
        raise CommandFailed(f"stack {name} has no revision before {revisions[0].revision.revision}")
    chosen = inventory.find_revision(revisions, name, to) if to else rollback_target(name, revisions, session.warn)
    if plan:
        show_plan(*await actions.plan_rollback(session, name, chosen), form)
        return
    if form is not None:
        raise BadFlag("--format goes with --plan")
    options = Options(with_registry_auth=with_registry_auth, detach=detach, stall_timeout=stall_timeout)
    with printing(name, quiet) as printer:
        await actions.roll_back(session, name, chosen, options, printer)
