"""Allocates subnets and VXLAN identifiers (VNIs) for networks, and the addresses within them.

The state is in memory, and is rebuilt from the store when a manager becomes leader. Nothing is written to the store.

By default, subnets are cut from the cluster's pools at the configured length (IPv6: /64), and avoid the nodes'
addresses and routes. 10.0.0.0/24 is reserved for the ingress network, as in SwarmKit. Without an IPv6 pool, IPv6
subnets are unique local. VNIs come from the upper half of the range: a VNI must be unique per machine and UDP port, and
Docker Swarm, which may run on the same machines, counts from 4096.

A network with automatically chosen IPv4 subnets gets another subnet when it is full (moby#37338, moby#43052).
"""

import copy
import hashlib
import ipaddress
from collections.abc import Iterable

from flota.manager.ipam.addresses import Exhausted, Numbers, Subnet, Taken
from flota.specs.networks.address_ranges import first_free, parsed
from flota.specs.networks.network_options import is_in_lan
from flota.specs.networks.node_reach import OWN_RANGE_IPV6
from flota.specs.networks.subnets import DEFAULT_LENGTH, DEFAULT_POOLS, INGRESS_SUBNET, IPV6_LENGTH, Pools
from flota.v1.objects_pb2 import Network
from flota.v1.types_pb2 import IpamConfig

FIRST_VNI = 1 << 23
LAST_VNI = (1 << 24) - 1
# A network stops growing at this many IPv4 addresses.
LARGEST = 1 << 16


type _Network = ipaddress.IPv4Network | ipaddress.IPv6Network
# Placeholder for an IPv6 subnet that the user did not specify.
_AUTO_IPV6 = IpamConfig()


class Full(Exhausted):
    """No address of a network is free."""

    def __init__(self, reason: Exhausted, network_id: str) -> None:
        super().__init__(str(reason))
        self.network_id = network_id


class Networks:
    """Tracks the subnets, VNIs and addresses in use."""

    def __init__(self, pools: Iterable[str] = DEFAULT_POOLS, length: int = DEFAULT_LENGTH) -> None:
        self.choose_from(Pools(tuple(map(ipaddress.ip_network, pools)), length), ())
        self._vnis = Numbers(FIRST_VNI, LAST_VNI, "VXLAN identifier")
        self._subnets: dict[str, list[Subnet]] = {}
        # Uncommitted new subnets by network id. No address is allocated from them before the commit.
        self._coming: dict[str, _Network] = {}
        # The former subnets of each renumbered network, by network id.
        self._retired: dict[str, list[_Network]] = {}
        self._vni_of: dict[str, int] = {}
        # Ids of networks in the nodes' LAN, in which services have no virtual addresses.
        self._lans: set[str] = set()

    def choose_from(self, pools: Pools, avoided: Iterable[_Network], bridges: Iterable[_Network] = ()) -> None:
        """Set the pools for new subnets. `avoided` lists the nodes' addresses and routes, `bridges` their bridge
        subnets.
        """
        self._pools = {version: pools.of_version(version) for version in (4, 6)}
        self._lengths = {4: pools.length, 6: IPV6_LENGTH}
        self._avoided = list(avoided)
        # Ignore bridge subnets larger than the default size. They cannot come from these pools, and avoiding them could
        # block every deploy.
        self._bridges = [one for one in bridges if one.prefixlen >= pools.length]

    def __contains__(self, network_id: str) -> bool:
        return network_id in self._subnets

    @staticmethod
    def is_allocated(network: Network) -> bool:
        """Whether a network has its subnets and, if it needs one, a VNI."""
        return bool((network.vni or is_in_lan(network.spec)) and network.ipam)

    def restore(self, network: Network) -> None:
        """Register a stored network's allocation: one made by an earlier leader, or a newly committed subnet."""
        if not self.is_allocated(network):
            return
        if network.id in self._subnets:
            self._coming.pop(network.id, None)
            known = {subnet.network: subnet for subnet in self._subnets[network.id]}
            self._subnets[network.id] = [known.get(one.network, one) for one in _subnets(network)]
            self._note_retired(network)
            return
        # Networks of older clusters keep their VNIs, which start at 4096 and lie outside this pool.
        if network.vni >= FIRST_VNI:
            self._vnis.take(network.vni)
        self._keep(network)

    def allocate(self, network: Network) -> Network:
        """Return a copy of the network with subnets and VNI. Raises Exhausted, or Taken if a requested subnet is in
        use.
        """
        given = copy.deepcopy(network)
        del given.ipam[:]
        for asked in _asked(network):
            config = given.ipam.add()
            config.CopyFrom(asked)
            if asked is _AUTO_IPV6:
                subnet = self._next_subnet(6) if self._pools[6] else self._next_local(network.id)
            else:
                subnet = self._checked(asked.subnet) if asked.subnet else self._next_subnet(4)
            config.subnet = str(subnet)
            if not config.gateway:
                config.gateway = str(subnet.network_address + 1)
        if not is_in_lan(network.spec):
            given.vni = self._vnis.give()
        self._keep(given)
        return given

    def grow(self, network: Network) -> Network | None:
        """Return a copy with an added IPv4 subnet, or None if the network is at the size limit.

        The subnet doubles the network's size if the pools have space. It becomes usable once the copy is passed to
        `restore`. Raises Exhausted.
        """
        size = sum(one.network.num_addresses for one in self._subnets[network.id] if one.network.version == 4)
        if size >= LARGEST:
            return None
        grown = copy.deepcopy(network)
        subnet = self._next_subnet_of(33 - size.bit_length())
        grown.ipam.add(subnet=str(subnet), gateway=str(subnet.network_address + 1))
        self._coming[network.id] = subnet
        return grown

    def renumber(self, network: Network, asked: str = "") -> Network:
        """Return a copy whose IPv4 subnets are retired and replaced by `asked`, or by a subnet from the pools.

        The subnet becomes usable once the copy is passed to `restore`. Raises Exhausted, Taken.
        """
        subnet = self._checked(asked) if asked else self._next_subnet(4)
        moved = copy.deepcopy(network)
        del moved.ipam[:], moved.spec.ipam[:]
        moved.ipam.add(subnet=str(subnet), gateway=str(subnet.network_address + 1))
        moved.ipam.extend(one for one in network.ipam if ":" in one.subnet)
        if asked:
            moved.spec.ipam.add(subnet=str(subnet))
        moved.spec.ipam.extend(one for one in network.spec.ipam if ":" in one.subnet)
        moved.retired.subnets.extend(one.subnet for one in network.ipam if ":" not in one.subnet)
        self._coming[network.id] = subnet
        return moved

    def is_retired(self, network_id: str, address: str) -> bool:
        """Whether an address (with or without prefix length) is from before the network was renumbered."""
        if network_id not in self._retired:
            return False
        return not any(ipaddress.ip_interface(address).ip in one.network for one in self._subnets[network_id])

    def is_growing(self, network_id: str) -> bool:
        """Whether the network has a new subnet that is not yet committed."""
        return network_id in self._coming

    def stay(self, network_id: str) -> None:
        """Discard a new subnet that was not committed."""
        self._coming.pop(network_id, None)

    def release(self, network_id: str) -> None:
        """Release the subnets and VNI of a network that was removed, or whose allocation was not committed."""
        self._coming.pop(network_id, None)
        self._subnets.pop(network_id, None)
        self._retired.pop(network_id, None)
        self._lans.discard(network_id)
        vni = self._vni_of.pop(network_id, None)
        if vni is not None:
            self._vnis.free(vni)

    def versions(self, network_id: str) -> tuple[int, ...]:
        """Return the IP versions of a network's subnets in ascending order, or only 4 for an unknown network."""
        return tuple(sorted({subnet.network.version for subnet in self._subnets.get(network_id, ())})) or (4,)

    def is_lan(self, network_id: str) -> bool:
        """Whether the network is in the nodes' LAN, where nodes do not forward virtual addresses to tasks."""
        return network_id in self._lans

    def give(self, network_id: str, asked: Iterable[str] = (), versions: Iterable[int] = (4, 6)) -> list[str]:
        """Allocate the addresses in `asked`, plus a free address for each of `versions` that `asked` lacks.

        Return them with prefix lengths, IPv4 first. Raises Full, Taken, KeyError. Nothing is allocated on an error.
        """
        subnets = self._subnets[network_id]
        given: list[str] = []
        try:
            for address in asked:
                given.append(_subnet_of(subnets, address).take(address))
            for version in {
                version: None for version in versions if not any(version_of(one) == version for one in given)
            }:
                here = [subnet for subnet in subnets if subnet.network.version == version]
                if here:
                    given.append(_first_free(here))
        except (Exhausted, Taken) as reason:
            self.take_back(network_id, given)
            if isinstance(reason, Exhausted):
                raise Full(reason, network_id) from None
            raise
        return sorted(given, key=version_of)

    def take(self, network_id: str, addresses: Iterable[str]) -> None:
        """Mark previously allocated addresses as in use. Taken or unknown addresses are ignored."""
        for address in addresses:
            try:
                _subnet_of(self._subnets.get(network_id, []), address).take(address)
            except Taken:
                continue

    def take_back(self, network_id: str, addresses: Iterable[str]) -> None:
        """Release addresses."""
        for address in addresses:
            try:
                _subnet_of(self._subnets.get(network_id, []), address).free(address)
            except Taken:
                continue

    def _keep(self, network: Network) -> None:
        self._subnets[network.id] = _subnets(network)
        self._note_retired(network)
        if is_in_lan(network.spec):
            self._lans.add(network.id)
        else:
            self._vni_of[network.id] = network.vni

    def _note_retired(self, network: Network) -> None:
        if network.renumbering:
            self._retired[network.id] = parsed(network.retired.subnets)

    def _used(self) -> list[_Network]:
        known = [subnet.network for subnets in self._subnets.values() for subnet in subnets]
        return [*known, *self._coming.values(), *(one for some in self._retired.values() for one in some)]

    def _checked(self, subnet: str) -> _Network:
        asked = ipaddress.ip_network(subnet)
        for used in self._used():
            if asked.overlaps(used):
                raise Taken(f"subnet {asked} overlaps {used}, which another network has")
        return asked

    def _next_local(self, network_id: str) -> ipaddress.IPv6Network:
        """Return a unique local /64 (RFC 4193) derived from the network's id."""
        taken = [*self._used(), ipaddress.ip_network(OWN_RANGE_IPV6)]
        for attempt in range(1000):
            digest = hashlib.sha256(f"{network_id} {attempt}".encode()).digest()[:7]
            subnet = ipaddress.IPv6Network((b"\xfd" + digest + bytes(8), 64))
            if not any(map(subnet.overlaps, taken)):
                return subnet
        raise Exhausted("no free unique local subnet of length /64")

    def _next_subnet_of(self, length: int) -> _Network:
        """Return a free IPv4 subnet of this prefix length, or else the largest free one down to the default size."""
        for shorter in range(length, self._lengths[4]):
            subnet = first_free(
                self._pools[4], shorter, (*self._used(), *self._bridges, INGRESS_SUBNET, *self._avoided)
            )
            if subnet is not None:
                return subnet
        return self._next_subnet(4, max(length, self._lengths[4]))

    def _next_subnet(self, version: int, length: int = 0) -> _Network:
        length, pools = length or self._lengths[version], self._pools[version]
        used = [*self._used(), *self._bridges, INGRESS_SUBNET]
        # If no subnet avoids all of the nodes' routes, ignore the routes that cover a whole pool, and then all routes.
        # One node's route must not block every deploy. `doctor` then recommends another pool.
        narrow = [
            one
            for one in self._avoided
            if not any(one.overlaps(pool) and one.prefixlen <= pool.prefixlen for pool in pools)
        ]
        for avoided in (self._avoided, narrow, []):
            subnet = first_free(pools, length, (*used, *avoided))
            if subnet is not None:
                return subnet
        raise Exhausted(f"no free subnet of length /{length} in {', '.join(map(str, pools))}")


def _subnets(network: Network) -> list[Subnet]:
    name = network.spec.annotations.name
    return [
        Subnet(config.subnet, config.gateway, config.range, config.reserved.values(), name) for config in network.ipam
    ]


def _asked(network: Network) -> list[IpamConfig]:
    """Return the network's IPAM configs, with placeholders for a missing IPv4 subnet and, if enabled, IPv6 subnet."""
    asked = list(network.spec.ipam)
    if all(":" in one.subnet for one in asked):
        asked.insert(0, IpamConfig())
    if network.spec.ipv6_enabled and not any(":" in one.subnet for one in asked):
        asked.append(_AUTO_IPV6)
    return asked


def version_of(address: str) -> int:
    """Return the IP version of an address."""
    return 6 if ":" in address else 4


def _first_free(subnets: list[Subnet]) -> str:
    for subnet in subnets[:-1]:
        try:
            return subnet.give()
        except Exhausted:
            continue
    return subnets[-1].give()


def _subnet_of(subnets: list[Subnet], address: str) -> Subnet:
    wanted = ipaddress.ip_address(address.partition("/")[0])
    for subnet in subnets:
        if wanted in subnet.network:
            return subnet
    raise Taken(f"address {wanted} is in none of the network's subnets")
