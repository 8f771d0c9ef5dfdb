"""`flota network prune`."""

import click
lazy import grpc

from flota.base.wall_time import wall_time
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import filter_option, force_option
from flota.cli.groups import Command
from flota.client.session import failure_of
from flota.client.text.formatting import natural
from flota.terminal.output.screen import echo
from flota.terminal.questions import confirmed
from flota.terminal.session import Session, with_session
lazy from flota.cli.arguments.times import moment
lazy from flota.specs.docker_api.swarm_filters import networks_of
lazy from flota.v1.control_pb2 import ListNetworksRequest, ListServicesRequest, RemoveNetworkRequest

_FILTERS = ("until", "label", "label!")


@click.command(cls=Command, examples=["flota network prune", "flota network prune --force --filter label=team=shop"])
@filter_option(*_FILTERS, short=False)
@force_option
@with_session
async def prune(session: Session, filters: tuple[str, ...], force: bool) -> None:
    """Remove networks that no service and no task uses, except the default and the ingress network.

    With --filter until=24h, only networks created more than 24 hours ago are removed.
    """
    wanted = Filters(filters, _FILTERS)
    until = min((moment(text) for text in wanted.get("until")), default=wall_time())
    if not confirmed("This will remove all networks that no service and no task is on.", force):
        return
    answer = await session.control.ListNetworks(ListNetworksRequest(with_use=True))
    services = (await session.control.ListServices(ListServicesRequest())).services
    used = {one.network_id for one in answer.use if one.services or one.tasks} | networks_of(services)
    removed, refusal = [], None
    for network in sorted(answer.networks, key=lambda network: natural(network.spec.annotations.name)):
        labels = network.spec.annotations.labels
        if network.id in used or network.spec.ingress:
            continue
        if not (wanted.labels("label", labels) and wanted.unlabelled("label!", labels)):
            continue
        if network.meta.created_at.ToNanoseconds() / 1e9 > until:
            continue
        try:
            await session.control.RemoveNetwork(RemoveNetworkRequest(network_id=network.id))
        except grpc.aio.AioRpcError as error:
            # The network is in use, is the default network, or is gone. Skip it silently: the user did not name it.
            if error.code() in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND):
                continue
            if error.code() != grpc.StatusCode.PERMISSION_DENIED:
                raise failure_of(error, session.host) from None
            echo(f"Warning: network {network.spec.annotations.name} stays: {error.details()}", err=True)
            refusal = error
            continue
        removed.append(network.spec.annotations.name)
    if refusal is not None and not removed:
        raise failure_of(refusal, session.host)
    if removed:
        echo("Deleted Networks:")
        for name in removed:
            echo(name)
