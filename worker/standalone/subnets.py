"""Chooses the subnets of a local network. Pure, except for the random IPv6 prefix."""

import secrets
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network

from flota.rpc.errors import InvalidArgument, ResourceExhausted
from flota.specs.errors import SpecError
from flota.specs.networks.address_ranges import parsed
from flota.specs.networks.local_subnets import DOCKER, Source
from flota.specs.networks.network_options import is_in_lan
from flota.specs.networks.node_reach import OWN_RANGE_IPV6
from flota.specs.rules.network import Subnet, check_network
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import IpamConfig

PREDEFINED = IpamConfig(subnet=str(DOCKER[0]), gateway=str(DOCKER[0][1]))


def choose(
    spec: NetworkSpec, used: Iterable[str], avoided: Iterable[str] = (), offered: Sequence[str] = ()
) -> list[IpamConfig]:
    """Return the spec's subnets, plus a free one for each IP version that the spec omits, with IPv4 first.

    `used` are the subnets of the node's other networks. `avoided` are the addresses and routes of nodes. A subnet in
    the spec may overlap `avoided`, but an automatically chosen one may not. `offered` are the subnets that the managers
    allow. Raises InvalidArgument, ResourceExhausted.
    """
    given = [(_parsed(config), config) for config in spec.ipam if config.subnet]
    if is_in_lan(spec):
        try:
            check_network(spec)
        except SpecError as error:
            raise InvalidArgument(str(error)) from None
    else:
        _check_bridge(spec, [subnet for subnet, _ in given])
    taken = [ip_network(subnet) for subnet in used]
    for subnet, config in given:
        if any(map(subnet.overlaps, taken)):
            raise InvalidArgument.of("subnet", config.subnet, "it overlaps another network of this node")
    for version in (4, 6) if spec.ipv6_enabled else (4,):
        if not any(subnet.version == version for subnet, _ in given):
            pool = _choices(parsed(avoided), offered) if version == 4 else _unique_local()
            given.append((_free(pool, [*taken, ip_network(OWN_RANGE_IPV6)]), IpamConfig()))
    return [
        IpamConfig(
            subnet=str(subnet),
            gateway=str(ip_address(config.gateway or subnet[1])),
            range=config.range,
            reserved=config.reserved,
        )
        for subnet, config in sorted(given, key=lambda one: one[0].version)
    ]


def for_predefined(
    present: IpamConfig, used: Iterable[str], avoided: Iterable[str], offered: Sequence[str] = ()
) -> IpamConfig:
    """Return the subnet for the network `bridge`: the current one, unless it collides or is not offered.

    If no offered subnet is usable, one outside the offer is chosen. Overlapping one of this node's routes would make
    the machines behind that route unreachable.
    """
    ranges, taken = parsed(avoided), parsed(one for one in used if one != present.subnet)
    own = ip_network(present.subnet)
    choices = _choices(ranges, offered)
    if not any(map(own.overlaps, ranges)):
        choices.insert(0 if not offered or present.subnet in offered else len(choices), own)
    with suppress(ResourceExhausted):
        subnet = _free([*choices, *_choices(ranges, ())], taken)
        return present if subnet == own else IpamConfig(subnet=str(subnet), gateway=str(subnet[1]))
    return present


def _choices(avoided: Sequence[Subnet], offered: Sequence[str]) -> list[Subnet]:
    """Return the candidate IPv4 subnets that overlap none of `avoided`. Without an offer, Docker's pools are used."""
    if offered:
        return [one for one in parsed(offered) if not any(map(one.overlaps, avoided))]
    source = Source()
    return list(source.clear_of(source.span(one) for one in avoided if isinstance(one, IPv4Network)))


def _parsed(config: IpamConfig) -> Subnet:
    """Parse the subnet. Raises InvalidArgument, also if the configuration has addresses outside it."""
    field, text = "subnet", config.subnet
    try:
        subnet = ip_network(text)
        if subnet.num_addresses < 2:
            raise ValueError(text)
    except ValueError:
        raise InvalidArgument.of(field, text, "a network like 172.20.0.0/16 or fd00:20::/64 is needed") from None
    reserved = (("auxiliary address", address) for address in config.reserved.values())
    for field, text in (("gateway", config.gateway), ("IP range", config.range), *reserved):
        try:
            part = ip_network(text or subnet) if field == "IP range" else ip_network(ip_address(text or subnet[0]))
        except ValueError:
            part = None
        if part is None or part[0] not in subnet or part[-1] not in subnet:
            raise InvalidArgument.of(field, text, f"it must lie within the subnet {subnet}")
    return subnet


def _check_bridge(spec: NetworkSpec, subnets: Sequence[Subnet]) -> None:
    if len({subnet.version for subnet in subnets}) < len(subnets):
        raise InvalidArgument("a network of one node (driver bridge) has one subnet of each IP version")
    if any(not config.subnet and (config.gateway or config.range or config.reserved) for config in spec.ipam):
        raise InvalidArgument("a gateway, an IP range or an auxiliary address needs a subnet")
    for subnet in subnets:
        if subnet.version == 6 and not spec.ipv6_enabled:
            raise InvalidArgument.of("subnet", str(subnet), "it is for networks with IPv6 (--ipv6) only")


def _unique_local() -> Iterator[IPv6Network]:
    """Subnets with a random global id (RFC 4193)."""
    while True:
        yield IPv6Network((0xFD << 120 | secrets.randbits(40) << 80, 64))


def _free(pool: Iterable[Subnet], taken: Sequence[Subnet]) -> Subnet:
    for subnet in pool:
        if not any(map(subnet.overlaps, taken)):
            return subnet
    raise ResourceExhausted("all predefined address pools have been fully subnetted: give a --subnet")
