"""`flota service ls`."""

from collections.abc import Sequence

import click

from flota.cli.arguments.options import filter_option, format_option, no_trunc_option, quiet_option
from flota.cli.groups import Command
from flota.terminal.session import Session, reads
lazy from flota.cli.arguments.filters import Filters
lazy from flota.cli.arguments.object_filters import matching_services
lazy from flota.cli.output.services import print_services
lazy from flota.v1.control_pb2 import ListServicesRequest, ListServiceStatusesRequest
lazy from flota.v1.objects_pb2 import Service

_FILTERS = ("id", "label", "mode", "name")


@click.command(
    cls=Command,
    examples=[
        "flota service ls",
        "flota service ls --filter mode=global --filter label=tier=web",
        "flota service ls --format '{{.Name}}: {{.Replicas}}'",
    ],
)
@filter_option(*_FILTERS)
@format_option
@no_trunc_option
@quiet_option()
@reads
async def ls(session: Session, filters: tuple[str, ...], form: str | None, no_trunc: bool, quiet: bool) -> None:
    """List services, and how many of their tasks run."""
    listed, counted = await session.gather(
        session.control.ListServices(ListServicesRequest()),
        session.control.ListServiceStatuses(ListServiceStatusesRequest()),
    )
    services: Sequence[Service] = listed.services
    if filters:
        services = matching_services(Filters(filters, _FILTERS), services)
    statuses = {status.service_id: status for status in counted.statuses}
    print_services(services, statuses, form, quiet, no_trunc)
