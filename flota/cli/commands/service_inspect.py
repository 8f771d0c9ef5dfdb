"""`flota service inspect`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import inspect_format_option, pretty_option
from flota.cli.groups import Command
from flota.cli.inspection import inspect_each
from flota.client import lookup
from flota.terminal.session import Session, reads
lazy from flota.cli.output.pretty_service import pretty_service
lazy from flota.specs.docker_api import responses as docker_api
lazy from flota.v1.control_pb2 import ListNetworksRequest, ListServiceStatusesRequest
lazy from flota.v1.objects_pb2 import Service


@click.command(
    cls=Command,
    examples=[
        "flota service inspect web",
        "flota service inspect --pretty web",
        "flota service inspect --format '{{.Spec.TaskTemplate.ContainerSpec.Image}}' web",
    ],
)
@inspect_format_option
@pretty_option
@click.argument("services", nargs=-1, required=True, metavar="SERVICE...", shell_complete=completion.services)
@reads
async def inspect(session: Session, services: tuple[str, ...], form: str | None, pretty: bool) -> None:
    """Show services as JSON in the format of Docker's API, or with --pretty as text."""
    if not pretty:
        await inspect_each(session, "service", services, lookup.service, docker_api.service, form)
        return

    networks, answer = await session.gather(
        session.control.ListNetworks(ListNetworksRequest()),
        session.control.ListServiceStatuses(ListServiceStatusesRequest()),
    )
    names = {network.id: network.spec.annotations.name for network in networks.networks}
    updated = {status.service_id: status.updated_tasks for status in answer.statuses}

    def lines(service: Service) -> list[str]:
        return pretty_service(service, names, updated.get(service.id, 0))

    await inspect_each(session, "service", services, lookup.service, docker_api.service, form, lines)
