"""`flota stack ls` and `flota stack services`."""

from collections import Counter

import click

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import filter_option, format_option, no_trunc_option, quiet_option, row_filter_option
from flota.cli.groups import Command
from flota.client.names import suggestion_from
from flota.client.text.formatting import natural
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, reads
lazy from flota.cli.arguments.object_filters import matching_services
lazy from flota.cli.output.services import print_services
lazy from flota.client.stacks.git_sync import followed, shown
lazy from flota.client.stacks.inventory import of_stack, services_of
lazy from flota.specs.stacks import stack_releases
lazy from flota.stacks.translation.names import NAMESPACE
lazy from flota.terminal.output.tables import Column, print_rows
lazy from flota.v1.control_pb2 import ListServicesRequest, ListServiceStatusesRequest
lazy from flota.v1.stack_pb2 import GetStackRequest

_FILTERS = ("id", "label", "mode", "name")
# The table has these columns only if a stack needs them. Other formats always have the fields.
_MORE = {key: key.upper() for key in ("Commit", "State", "Looked", "Note")}


@click.command(cls=Command, examples=["flota stack ls", "flota stack ls --format '{{.Name}}: {{.Services}}'"])
@row_filter_option("name", "state")
@format_option
@quiet_option("Print only names.")
@reads
async def ls(session: Session, form: str | None, filters: Filters, quiet: bool) -> None:
    """List the stacks that have services or follow a repository."""
    answer = await session.control.ListServices(ListServicesRequest(filters=of_stack("")))
    counts = Counter(service.spec.annotations.labels[NAMESPACE] for service in answer.services)
    columns, from_git = [Column("Name", "NAME"), Column("Services", "SERVICES")], await followed(session)
    rows = [{"Name": name, "Services": str(counts[name])} for name in sorted({*counts, *from_git}, key=natural)]
    by_hand = [name for name in counts if name not in from_git]
    stacks = await session.gather(*(session.control.GetStack(GetStackRequest(name=name)) for name in by_hand))
    releases = zip(by_hand, (stack.release for stack in stacks), strict=True)
    notes = {name: dict(zip(("State", "Note"), stack_releases.shown(one), strict=True)) for name, one in releases}
    rows = [row | shown(from_git.get(row["Name"])) | notes.get(row["Name"], {}) for row in rows]
    if from_git or any(one["State"] for one in notes.values()):
        columns += [Column(key, key.upper()) for key in (_MORE if from_git else ("State", "Note"))]
    print_rows(columns, filters.rows(rows), form, quiet, _MORE, key="Name")


@click.command(
    cls=Command,
    examples=[
        "flota stack services shop",
        "flota stack services --filter name=shop_web --format '{{.Replicas}}' shop",
    ],
)
@filter_option(*_FILTERS)
@format_option
@no_trunc_option
@quiet_option()
@click.argument("name", metavar="STACK", shell_complete=completion.stacks)
@reads
async def services(
    session: Session, name: str, filters: tuple[str, ...], form: str | None, no_trunc: bool, quiet: bool
) -> None:
    """List the services of STACK, and how many of their tasks run."""
    wanted = Filters(filters, _FILTERS)
    found = matching_services(wanted, await services_of(session, name))
    if not found:
        echo(f"Nothing found in stack: {name}{await suggestion_from(session, name, 'stack')}", err=True)
        return
    request = ListServiceStatusesRequest(service_ids=[service.id for service in found])
    statuses = (await session.control.ListServiceStatuses(request)).statuses
    print_services(found, {status.service_id: status for status in statuses}, form, quiet, no_trunc)
