"""The `swarm update` options that change address pools and subnets, and the report of the renumbering."""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any
lazy import asyncio
lazy import time

import click

from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
lazy from flota.specs.networks.address_ranges import parsed
lazy from flota.specs.networks.subnets import awaits_renumbering, overlap
lazy from flota.specs.task_states import is_terminal
lazy from flota.specs.volumes.claims import claims_of
lazy from flota.terminal.session import Session, warn
lazy from flota.v1.control_pb2 import ListNetworksRequest, ListServicesRequest, ListTasksRequest, SubnetChange
lazy from flota.v1.objects_pb2 import Cluster, Network, Service, Task

# Seconds to wait for the allocator, and between polls.
_LIMIT = 30.0
_PAUSE = 0.1


def subnet_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options to a command."""
    options = (
        click.option(
            "--default-addr-pool",
            multiple=True,
            metavar="SUBNET",
            help="Address pool for networks' subnets; can be repeated, replaces those of its IP version. Networks "
            "created without --subnet move into it; no task is stopped.",
        ),
        click.option(
            "--default-addr-pool-mask-length",
            type=click.IntRange(8, 29),
            metavar="LENGTH",
            help="Prefix length of IPv4 subnets that are chosen from now on.",
        ),
        click.option(
            "--ingress-subnet", metavar="SUBNET", help="Move the ingress network to this subnet; no task is stopped."
        ),
        click.option(
            "--renumber",
            is_flag=True,
            default=None,
            help="Move networks that collide with a node's addresses or routes to free subnets; no task is stopped.",
        ),
    )
    for option in reversed(options):
        function = option(function)
    return function


def subnet_change(flags: Mapping[str, Any]) -> SubnetChange | None:
    """Return the SubnetChange that the options request, or None if none of them is given."""
    change = SubnetChange(
        address_pools=flags["default_addr_pool"],
        subnet_length=flags["default_addr_pool_mask_length"],
        ingress_subnet=flags["ingress_subnet"],
        renumber=flags["renumber"],
    )
    return change if change.ByteSize() else None


async def report_renumbering(session: Session, cluster: Cluster, before: int) -> None:
    """Wait for a renumbering newer than number `before`, and print the moved networks. Raises CommandFailed."""
    if cluster.renumbering.number == before:
        echo("No network has to move.")
        return
    moved = await _moved(session, cluster)
    for network in moved:
        echo(f"Network {network.spec.annotations.name} moved to {network.ipam[0].subnet}.")
    services = (await session.control.ListServices(ListServicesRequest())).services
    for name in losing_stable_addresses(services, {network.id for network in moved}):
        warn(f"service {name}: its next tasks get new stable addresses, but its volumes may record the former ones")
    tasks = (await session.control.ListTasks(ListTasksRequest())).tasks
    if steps := sorted({replacement(task) for network in moved for task, _ in retired_addresses(network, tasks)}):
        echo(
            "Running tasks keep their former addresses, so machines with exactly those addresses stay out of reach "
            "until the tasks are replaced. To replace them now:"
        )
        echo(*(f"    {step}" for step in steps))


def losing_stable_addresses(services: Iterable[Service], network_ids: Container[str]) -> Iterator[str]:
    """Yield the names of the services that keep data, and have stable addresses on one of these networks."""
    for service in services:
        if claims_of(service.spec).written and any(slot.network_id in network_ids for slot in service.slot_addresses):
            yield service.spec.annotations.name


async def _moved(session: Session, cluster: Cluster) -> list[Network]:
    end = time.monotonic() + _LIMIT
    while True:
        networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
        waiting = [one.spec.annotations.name for one in networks if awaits_renumbering(one, cluster)]
        if not waiting:
            return [one for one in networks if one.id in cluster.renumbering.network_ids]
        if time.monotonic() > end:
            raise CommandFailed(
                f"after {_LIMIT:g} s these networks have not moved: {', '.join(waiting)}; managers keep trying, and "
                "the leader's log says why"
            )
        await asyncio.sleep(_PAUSE)


def retired_addresses(network: Network, tasks: Iterable[Task]) -> Iterator[tuple[Task, str]]:
    """The tasks that still have an address from before the network was renumbered, each with that address."""
    retired = parsed(network.retired.subnets)
    for task in tasks if retired else ():
        given = (text for one in task.networks if one.network_id == network.id for text in one.addresses)
        for address in (text.partition("/")[0] for text in given):
            if not is_terminal(task) and overlap(parsed([address]), retired):
                yield task, address


def replacement(task: Task) -> str:
    """Return the command that replaces the task, which gives it a new address."""
    name = task.service_annotations.name
    return (
        f"docker restart {shell_words(name)}"
        if task.attachment_of
        else f"flota service update --force {shell_words(name)}"
    )
