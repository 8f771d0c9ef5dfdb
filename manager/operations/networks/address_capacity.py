"""Counts a network's used addresses, and warns about services that will not get enough. Pure."""

import ipaddress
from collections.abc import Iterator

from flota.manager.ipam.networks import LARGEST
from flota.manager.operations.references import publishes
from flota.manager.store import ReadTables
from flota.specs.networks.network_options import is_in_lan
from flota.specs.networks.subnets import is_chosen
from flota.specs.services.replicas import max_replicas
from flota.specs.task_states import is_terminal
from flota.v1.control_pb2 import NetworkUse
from flota.v1.objects_pb2 import Network, Service
from flota.v1.types_pb2 import EndpointSpec, IpamConfig


def use_of(tables: ReadTables, network: Network) -> NetworkUse:
    """Return how many of a network's addresses are allocated. Tasks keep theirs until they have terminated."""
    tasks = [
        address
        for task in tables.tasks.by("network", network.id)
        if not is_terminal(task)
        for one in task.networks
        if one.network_id == network.id
        for address in one.addresses[:1]
    ]
    services = [
        vip
        for service in tables.services.by("virtual_ip", network.id)
        for vip in service.endpoint.virtual_ips
        if vip.network_id == network.id and ":" not in vip.address
    ]
    return NetworkUse(
        network_id=network.id,
        used=len(tasks) + len(services),
        size=sum(capacity(config) for config in network.ipam if ":" not in config.subnet),
        services=len(services),
        tasks=len(tasks),
    )


def capacity(config: IpamConfig) -> int:
    """Return the number of allocatable addresses: the range without network, broadcast, gateway and reserved ones."""
    subnet = ipaddress.ip_network(config.subnet, strict=False)
    part = ipaddress.ip_network(config.range, strict=False) if config.range else subnet
    never = {subnet.network_address, subnet.broadcast_address}
    given = [text.partition("/")[0] for text in (config.gateway, *config.reserved.values()) if text]
    never |= set(map(ipaddress.ip_address, given))
    return part.num_addresses - sum(address in part for address in never)


def too_small(tables: ReadTables, service: Service, counted: dict[str, NetworkUse]) -> Iterator[str]:
    """Yield a warning for each network that has too few free addresses for all tasks of a replicated service.

    The service is not refused, because other services may release addresses. `counted` keeps the use of each network
    for the next service of the same change, because counting reads all services of the network.
    """
    spec = service.spec
    if spec.WhichOneof("mode") != "replicated" or spec.stopped:
        return
    networks = [tables.networks.get(attachment.target) for attachment in spec.task.networks]
    networks += tables.networks.by("ingress", True) if publishes(spec) else ()
    for network in filter(None, networks):
        if network.id not in counted:
            counted[network.id] = _planned_use(tables, network)
        use = counted[network.id]
        needed = max_replicas(spec)
        if spec.endpoint.mode == EndpointSpec.MODE_VIP and not (network.spec.ingress or is_in_lan(network.spec)):
            needed += 1
        size = max(use.size, LARGEST) if is_chosen(network) else use.size
        free = size - use.used + _own(tables, service, network)
        if use.size and needed > free:
            yield (
                f"network {network.spec.annotations.name} has {free:,} of {size:,} addresses for this service, which "
                f"needs {needed:,}: the rest of its tasks will wait for one"
            )


def _planned_use(tables: ReadTables, network: Network) -> NetworkUse:
    use = use_of(tables, network)
    if not network.ipam:
        # The same deploy creates the network, so its subnets are not allocated yet.
        configs = [config for config in network.spec.ipam if "." in config.subnet]
        default_gateways = sum(not config.gateway for config in configs)
        use.size = max(0, sum(map(capacity, configs)) - default_gateways)
    return use


def _own(tables: ReadTables, service: Service, network: Network) -> int:
    """Return the number of addresses that the service already has on the network."""
    tasks = [
        task
        for task in tables.tasks.by("service", service.id)
        if not is_terminal(task) and any(one.network_id == network.id and one.addresses for one in task.networks)
    ]
    virtual = [vip for vip in service.endpoint.virtual_ips if vip.network_id == network.id and ":" not in vip.address]
    return len(tasks) + len(virtual)
