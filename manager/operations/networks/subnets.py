"""Changes the swarm's address pools, and requests the renumbering of networks, inside a transaction.

Only the allocator chooses subnets (ipam/networks.py). Requests that it could not fulfil are refused here.
"""

from collections.abc import Sequence
from ipaddress import IPv4Network, ip_interface, ip_network

from flota.manager.operations.networks.address_capacity import capacity, use_of
from flota.manager.operations.rules import check_pools
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.address_ranges import Range, collapsed, parsed, ranges_of
from flota.specs.networks.subnets import (
    Pools,
    awaits_renumbering,
    in_use,
    is_chosen,
    overlap,
    spare_range,
    subnets_of,
    why_unusable,
)
from flota.specs.nodes.node_names import node_name
from flota.v1.control_pb2 import SubnetChange
from flota.v1.objects_pb2 import Cluster, Network
from flota.v1.types_pb2 import IpamConfig


def change_subnets(tx: Transaction, cluster: Cluster, change: SubnetChange) -> None:
    """Apply `change` to `cluster`, a copy that the caller stores. Raises InvalidArgument, FailedPrecondition."""
    if change.address_pools or change.subnet_length:
        _set_pools(cluster, change)
    networks, pools = list(tx.networks), Pools.of(cluster)
    ranges = collapsed(one for node in tx.nodes for one in ranges_of(node))
    ingress = next((one for one in networks if one.spec.ingress), None)
    wanted = _ingress_subnet(tx, change.ingress_subnet, ingress) if change.ingress_subnet else None

    def has_to_move(network: Network) -> bool:
        subnets = _ipv4_subnets(network)
        if wanted is not None and network is ingress:
            return subnets != [wanted]
        if not is_chosen(network) or not network.ipam:
            return False
        if change.address_pools and not all(map(pools.contain, subnets)):
            return True
        return bool(change.renumber or change.address_pools) and overlap(subnets, ranges) is not None

    moving = [one for one in networks if has_to_move(one)]
    if not moving:
        return
    _check_no_fixed_address(tx, moving)
    taken = [*in_use(networks, tx.nodes), *([wanted] if wanted else [])]
    from_pools = [one for one in moving if wanted is None or one is not ingress]
    _check_free_subnets(pools, sum(_subnets_needed(tx, one, pools.length) for one in from_pools), taken)
    # Keep the networks of an earlier request that is still pending.
    waiting = [one for one in networks if awaits_renumbering(one, cluster)]
    if wanted is not None or ingress not in waiting or ingress in moving:
        cluster.renumbering.ingress_subnet = str(wanted or "")
    cluster.renumbering.network_ids[:] = sorted({one.id for one in (*moving, *waiting)})
    cluster.renumbering.number += 1


def _ipv4_subnets(network: Network) -> list[Range]:
    return [one for one in subnets_of(network) if one.version == 4]


def _subnets_needed(tx: Transaction, network: Network, length: int) -> int:
    """Return how many subnets of prefix `length` are needed to hold the addresses that `network` uses.

    Each subnet reserves three addresses: network, gateway and broadcast.
    """
    return max(1, -(-use_of(tx, network).used // ((1 << 32 - length) - 3)))


def _set_pools(cluster: Cluster, change: SubnetChange) -> None:
    """Set the address pools. The pools of an IP version that `change` omits are kept."""
    named = {":" in text for text in change.address_pools}
    texts = [*change.address_pools, *(str(one) for one in Pools.of(cluster).ranges if (one.version == 6) not in named)]
    length = change.subnet_length or cluster.subnet_length
    check_pools(texts, length)
    for text in change.address_pools:
        if why := why_unusable(ip_network(text)):
            raise InvalidArgument.of("address pool", text, why)
    cluster.address_pools[:] = sorted(texts, key=lambda text: ":" in text)
    cluster.subnet_length = length
    cluster.has_named_pools |= any(":" not in text for text in change.address_pools)


def _ingress_subnet(tx: Transaction, text: str, ingress: Network | None) -> IPv4Network:
    """Parse and validate a subnet for the ingress network. Raises InvalidArgument, FailedPrecondition."""

    def refusal(why: str) -> InvalidArgument:
        return InvalidArgument.of("ingress subnet", text, why)

    try:
        subnet: IPv4Network | None = IPv4Network(text)
    except ValueError:
        subnet = None
    if subnet is None or not 8 <= subnet.prefixlen <= 29 or why_unusable(subnet):
        raise refusal("an IPv4 network from /8 to /29 is needed, such as 10.20.0.0/24")
    if ingress is None or not ingress.ipam:
        raise FailedPrecondition("there is no ingress network: network create --ingress --subnet makes one")
    if _ipv4_subnets(ingress) == [subnet]:
        return subnet
    for network in tx.networks:
        name = network.spec.annotations.name
        if found := overlap(subnets_of(network), [subnet]):
            raise refusal(f"it overlaps {found[0]} of network {name}")
        if found := overlap(parsed(network.retired.subnets), [subnet]):
            raise refusal(f"it overlaps {found[0]}, in which tasks on network {name} still have addresses")
    for node in tx.nodes:
        if found := overlap([subnet], ranges_of(node)):
            raise refusal(f"it overlaps {found[1]}, an address or route of node {node_name(node)}")
    size, used = capacity(IpamConfig(subnet=text, gateway=str(subnet[1]))), use_of(tx, ingress).used
    if size < used:
        raise refusal(f"it has {size} addresses, and the ingress network uses {used}")
    return subnet


def _check_no_fixed_address(tx: Transaction, networks: Sequence[Network]) -> None:
    """Raises FailedPrecondition."""
    for network in networks:
        for service in tx.services.by("network", network.id):
            asked = (text for one in service.spec.task.networks if one.target == network.id for text in one.addresses)
            if fixed := next((text for text in asked if ip_interface(text).version == 4), ""):
                raise FailedPrecondition(
                    f"network {network.spec.annotations.name} cannot be renumbered: service "
                    f"{service.spec.annotations.name} has the fixed address {fixed} there; remove that setting first"
                )


def _check_free_subnets(pools: Pools, count: int, taken: Sequence[Range]) -> None:
    """Raises FailedPrecondition."""
    if not pools.have_free_subnets(count, taken):
        spare = spare_range([*taken, *pools.ranges]) or "SUBNET"
        raise FailedPrecondition(
            f"{', '.join(map(str, pools.of_version(4)))} has no room for {count} more /{pools.length} beside the "
            "networks and the nodes' addresses and routes: "
            f"try flota swarm update --default-addr-pool {shell_words(spare)}"
        )
