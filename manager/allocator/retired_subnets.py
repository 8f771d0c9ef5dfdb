"""Tracks the subnets that a network had before it was renumbered. Pure."""

import copy
from collections.abc import Iterable
from ipaddress import ip_network

from flota.manager.store import ReadTables
from flota.specs.networks.address_ranges import collapsed, parsed
from flota.v1.objects_pb2 import Network


def with_retired_in_use(
    network: Network, task_addresses: Iterable[str], tables: ReadTables, *, is_final: bool
) -> Network:
    """Return a copy of the network that lists the retired addresses still in use.

    The retired subnets are dropped if no task has an address in them and `is_final` is true. `is_final` means that
    addresses are no longer allocated from them.
    """
    subnets = parsed(network.retired.subnets)

    def retired(addresses: Iterable[str]) -> set[str]:
        bare = {address.partition("/")[0] for address in addresses}
        return {address for address in bare if any(ip_network(address)[0] in subnet for subnet in subnets)}

    result = copy.deepcopy(network)
    result.ClearField("retired")
    used = retired(task_addresses)
    if is_final and not used:
        return result
    services = {service.id: service for service in tables.services.by("network", network.id)}
    virtual = {address: owner for address, owner in network.retired.virtual_ips.items() if owner in services}
    for service in services.values():
        present = (one.address for one in service.endpoint.virtual_ips if one.network_id == network.id)
        virtual |= dict.fromkeys(retired(present), service.id)
    result.retired.subnets.extend(network.retired.subnets)
    result.retired.in_use.extend(map(str, collapsed(map(ip_network, used | virtual.keys()))))
    result.retired.virtual_ips.update(virtual)
    return result
