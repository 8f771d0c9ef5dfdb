"""`flota service history` and `diff`: earlier specs of a service."""

lazy from dataclasses import asdict

import click

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import data_format_option, format_option, quiet_option, row_filter_option
from flota.cli.groups import Command
from flota.client.services import revisions_of
from flota.client.text.formatting import since
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.stacks.hidden_values import has_hidden_values
lazy from flota.stacks.plan import Change, differences
lazy from flota.terminal.output.objects import print_data
lazy from flota.terminal.output.tables import Column, print_rows

_MAX_KEYS = 3


@click.command(cls=Command, examples=["flota service history web", "flota service history --format json web"])
@row_filter_option("revision", "why", "image")
@format_option
@quiet_option("Print only revision numbers.")
@click.argument("service", shell_complete=completion.services)
@with_session
async def history(session: Session, service: str, form: str | None, filters: Filters, quiet: bool) -> None:
    """List the revisions of the spec of SERVICE, newest first. * marks the current one."""
    found, revisions, networks = await revisions_of(session, service)
    columns = (
        Column("Revision", "REVISION"),
        Column("Since", "SINCE"),
        Column("Why", "WHY"),
        Column("Image", "IMAGE"),
        Column("Changes", "CHANGES"),
    )
    rows = []
    for before, revision in zip([None, *revisions], revisions, strict=False):
        changes = differences(before.spec, revision.spec, networks) if before is not None else ()
        present = revision.spec_version == found.spec_version
        rows.append(
            {
                "ID": str(revision.number),
                "Revision": f"{revision.number}{' *' if present and form is None else ''}",
                "Since": since(revision.since),
                "Why": revision.why,
                "Image": revision.spec.task.container.image,
                "Changes": _in_short(changes),
            }
        )
    print_rows(columns, filters.rows(rows[::-1]), form, quiet)


def _in_short(changes: tuple[Change, ...]) -> str:
    keys = [change.key for change in changes]
    more = len(keys) - _MAX_KEYS
    return ", ".join(keys[:_MAX_KEYS]) + (f" and {more} more" if more > 0 else "")


@click.command(cls=Command, examples=["flota service diff web", "flota service diff web 3 5"])
@data_format_option
@click.argument("service", shell_complete=completion.services)
@click.argument("old", required=False, metavar="[A]", type=int, shell_complete=completion.service_revisions)
@click.argument("new", required=False, metavar="[B]", type=int, shell_complete=completion.service_revisions)
@with_session
async def diff(session: Session, service: str, old: int | None, new: int | None, form: str | None) -> None:
    """Show the differences between revisions A and B of SERVICE; by default the previous and the current one."""
    found, revisions, networks = await revisions_of(session, service)
    numbers = [revision.number for revision in revisions]
    present = next((each.number for each in revisions if each.spec_version == found.spec_version), numbers[-1])
    if new is None:
        new = present
    if old is None:
        earlier = [number for number in numbers if number < present]
        if not earlier:
            raise CommandFailed(f"service {service} has one revision only: there is nothing to compare it with")
        old = earlier[-1]
    by_number = {revision.number: revision for revision in revisions}
    for number in (old, new):
        if number not in by_number:
            raise BadFlag(f"service {service} has no revision {number}: kept are {numbers[0]} to {numbers[-1]}")
    changes = differences(by_number[old].spec, by_number[new].spec, networks)
    if is_partial := has_hidden_values(by_number[new].spec):
        echo("commands and the values of variables are hidden, and were not compared", err=True)
    if form:
        name = found.spec.annotations.name
        print_data({"service": name, "old": old, "new": new, "changes": list(map(asdict, changes))}, form)
        return
    if not changes and not is_partial:
        echo(f"revisions {old} and {new} are the same")
    for change in changes:
        echo(f"{change.key}: {'(none)' if change.old is None else change.old} → "
                   f"{'(none)' if change.new is None else change.new}")  # fmt: skip
