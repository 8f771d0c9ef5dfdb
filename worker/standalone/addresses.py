"""Chooses a container's addresses on a local network. Pure."""

import ipaddress
from collections.abc import Collection, Iterable, Iterator

from flota.rpc.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from flota.specs.messages.error_reasons import Reason
from flota.v1.objects_pb2 import Network

type Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def choose(network: Network, asked: Iterable[str], taken: Collection[Address]) -> Iterator[str]:
    """Yield one address, with prefix length, per IP version of the network: the requested one or the first free one.

    Raises InvalidArgument, FailedPrecondition, ResourceExhausted.
    """
    subnets = [ipaddress.ip_network(config.subnet) for config in network.ipam]
    wanted: dict[int, Address] = {}
    for text in asked:
        address = ipaddress.ip_interface(text).ip
        if not any(address in subnet for subnet in subnets):
            known = " ".join(map(str, subnets))
            raise InvalidArgument(
                f"Invalid address {address}: It does not belong to any of this network's subnets ({known})"
            )
        wanted[address.version] = address
    named = (text for config in network.ipam for text in (config.gateway, *config.reserved.values()))
    reserved = set(map(ipaddress.ip_address, filter(None, named)))
    for version in sorted({subnet.version for subnet in subnets}):
        if version in wanted:
            if wanted[version] in taken or wanted[version] in reserved:
                raise FailedPrecondition("Address already in use", reason=Reason.ATTACHMENT_REFUSED)
            found: Address | None = wanted[version]
        else:
            ranges = (ipaddress.ip_network(config.range or config.subnet) for config in network.ipam)
            free = (
                address
                for part in ranges
                if part.version == version
                for address in part
                if address not in taken and address not in reserved and _is_host(address, subnets)
            )
            found = next(free, None)
        if found is None:
            name = network.spec.annotations.name
            raise ResourceExhausted(f"no available IPv{version} addresses on this network: {name}")
        yield f"{found}/{next(subnet for subnet in subnets if found in subnet).prefixlen}"


def _is_host(address: Address, subnets: Iterable[ipaddress.IPv4Network | ipaddress.IPv6Network]) -> bool:
    return not any(address in (subnet.network_address, subnet.broadcast_address) for subnet in subnets)
