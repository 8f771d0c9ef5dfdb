"""`flota network ls`, `inspect` and `rm`."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import (
    filter_option,
    format_option,
    inspect_format_option,
    no_trunc_option,
    quiet_option,
)
from flota.cli.batch import remove_each
from flota.cli.groups import Command
from flota.cli.inspection import inspect_each, uses_of
from flota.client import lookup
from flota.client.errors import ClientError, Missing
from flota.client.text.formatting import labels_text, natural, short_id
from flota.terminal.failures import CommandFailed
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.questions import confirmed
from flota.terminal.session import Session, reads, with_session
lazy from flota.cli.arguments.object_filters import matching_names
lazy from flota.specs.docker_api import responses as docker_api
lazy from flota.specs.docker_api.swarm_filters import NETWORKS, AnyNetwork, networks_of
lazy from flota.specs.docker_api.values import iso_time
lazy from flota.specs.task_states import is_wanted
lazy from flota.v1.containers_pb2 import ListContainersRequest
lazy from flota.v1.control_pb2 import (
    ListFilters,
    ListNetworksRequest,
    ListServicesRequest,
    ListTasksRequest,
    RemoveNetworkRequest,
)
lazy from flota.v1.objects_pb2 import Network, Service, Task
lazy from flota.v1.types_pb2 import TaskState

# Seconds to wait for the list of standalone containers.
_WORKER_TIMEOUT = 2.0
_FILTERS = ("id", "name", "label", "driver", "scope", "type", "dangling")
_COLUMNS = (
    Column("ID", "NETWORK ID"),
    Column("Name", "NAME"),
    Column("Driver", "DRIVER"),
    Column("Scope", "SCOPE"),
    Column("Use", "USE"),
)
_INGRESS_WARNING = (
    "{name} is the ingress network: without it no port can be published on every node, until another one is made "
    "(flota network create --ingress)."
)
_MORE = {
    "IPv4": "IPV4",
    "IPv6": "IPV6",
    "Internal": "INTERNAL",
    "Ingress": "INGRESS",
    "Subnets": "SUBNETS",
    "Labels": "LABELS",
    "CreatedAt": "CREATED AT",
}


@click.command(
    cls=Command,
    examples=[
        "flota network ls",
        "flota network ls --filter label=team=shop",
        "flota network ls --format '{{.Name}} {{.Subnets}}'",
    ],
)
@filter_option(*_FILTERS)
@format_option
@no_trunc_option
@quiet_option()
@reads
async def ls(session: Session, filters: tuple[str, ...], form: str | None, no_trunc: bool, quiet: bool) -> None:
    """List networks."""
    wanted = Filters(filters, _FILTERS)
    wanted.one_of("scope", ("swarm", "global", "local"))
    answer = await session.control.ListNetworks(ListNetworksRequest(with_use=True))
    use = {one.network_id: f"{one.used}/{one.size}" for one in answer.use if one.size}
    used = {one.network_id for one in answer.use if one.services or one.tasks}
    if "dangling" in wanted:
        used |= networks_of((await session.control.ListServices(ListServicesRequest())).services)
    listed = [AnyNetwork(network, network.id in used) for network in answer.networks]
    found = matching_names(NETWORKS, wanted, listed, AnyNetwork(Network()), lambda one: one.name, by_prefix=True)
    networks = [one.network for one in sorted(found, key=lambda one: natural(one.name))]
    if "scope" in wanted and wanted.is_word("scope", "local"):
        session.warn("flota lists only the swarm's networks; `docker network ls` also lists this node's own")
    labels = [network.spec.annotations.labels for network in networks]
    print_rows(
        _COLUMNS, [_row(network, use.get(network.id, ""), no_trunc) for network in networks], form, quiet, _MORE, labels
    )


def _row(network: Network, use: str, no_trunc: bool) -> dict[str, str]:
    spec = network.spec
    return {
        "ID": short_id(network.id, no_trunc),
        "Name": spec.annotations.name,
        "Driver": spec.driver.name or "overlay",
        "Scope": "swarm",
        # Assigned addresses and the total.
        "Use": use,
        "IPv6": str(spec.ipv6_enabled).lower(),
        "Internal": str(spec.internal).lower(),
        "Ingress": str(spec.ingress).lower(),
        "Subnets": ",".join(config.subnet for config in network.ipam or spec.ipam),
        "Labels": labels_text(spec.annotations.labels),
        "CreatedAt": iso_time(network.meta.created_at),
        "IPv4": "true",
    }


@click.command(
    cls=Command,
    examples=[
        "flota network inspect backend",
        "flota network inspect --format '{{.IPAM.Config}}' backend",
        "flota network inspect --verbose backend | jq '.[0].Services'",
    ],
)
@inspect_format_option
@click.option("-v", "--verbose", is_flag=True, help="Add its services, with the addresses of their tasks.")
@click.argument("networks", nargs=-1, required=True, metavar="NETWORK...", shell_complete=completion.networks)
@reads
async def inspect(session: Session, networks: tuple[str, ...], form: str | None, verbose: bool) -> None:
    """Show networks as JSON in the format of Docker's API."""

    async def uses(network: Network) -> list[str]:
        return await uses_of(session, "network", network.id)

    attached = await _containers(session)
    services: Sequence[Service] = []
    tasks: list[Task] = []
    if verbose:
        services = (await session.control.ListServices(ListServicesRequest())).services
        tasks = [task for task in (await session.control.ListTasks(ListTasksRequest())).tasks if is_wanted(task)]

    def shape(network: Network) -> dict[str, Any]:
        shown = docker_api.network(network) | {"Containers": docker_api.endpoints(network, attached) or None}
        return shown | {"Services": docker_api.network_services(network, services, tasks)} if verbose else shown

    await inspect_each(session, "network", networks, lookup.network, shape, form, uses=uses)


async def _containers(session: Session) -> list[Task]:
    """Return this node's tasks and standalone containers. Through a context, return the tasks of all nodes."""
    filters = ListFilters(desired_states=[TaskState.TASK_STATE_RUNNING])
    standalone = []
    if session.one_node:
        filters.node_ids.append((await session.info()).node_id)
        # The worker may be restarting, and the network is the managers' object.
        with suppress(ClientError), session.typed_errors():
            listed = await session.containers.ListContainers(ListContainersRequest(), timeout=_WORKER_TIMEOUT)
            standalone = [container.task for container in listed.containers]
    return [*standalone, *(await session.control.ListTasks(ListTasksRequest(filters=filters))).tasks]


@click.command(cls=Command, examples=["flota network rm backend", "flota network rm --force old older"])
@click.option("-f", "--force", is_flag=True, help="Ignore missing networks, and do not ask for confirmation.")
@click.argument("networks", nargs=-1, required=True, metavar="NETWORK...", shell_complete=completion.networks)
@with_session
async def rm(session: Session, networks: tuple[str, ...], force: bool) -> None:
    """Remove networks that no service uses.

    Asks before it removes the ingress network: without one, no port can be published on every node until you create
    another (network create --ingress).
    """

    async def remove(wanted: str) -> None:
        try:
            found = await lookup.network(session, wanted)
        except Missing:
            if not force:
                raise
            return
        if found.spec.ingress and not confirmed(_INGRESS_WARNING.format(name=found.spec.annotations.name), force):
            raise CommandFailed(f"network {found.spec.annotations.name} stays")
        await session.control.RemoveNetwork(RemoveNetworkRequest(network_id=found.id))

    await remove_each(session, networks, remove)
