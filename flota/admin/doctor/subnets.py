"""Checks that no network collides with a node's addresses and routes. Pure."""

from collections.abc import Container, Iterable, Iterator, Sequence

from flota.admin.doctor.result import CheckResult, failure, ok, warning
from flota.specs.messages.problems import SUBNET_CONFLICT_CODE
from flota.specs.networks.address_ranges import parsed, ranges_of
from flota.specs.networks.network_options import is_in_lan
from flota.specs.networks.port_conflicts import short_list
from flota.specs.networks.subnets import Pools, collisions, in_use, overlap, subnets_of
from flota.specs.nodes.node_names import node_name
from flota.terminal.progress.subnets import replacement, retired_addresses
from flota.v1.objects_pb2 import Cluster, Network, Node, Task

AREA = "subnets"


def subnets(
    cluster: Cluster, networks: Sequence[Network], nodes: Sequence[Node], tasks: Sequence[Task]
) -> list[CheckResult]:
    """Report subnet collisions, and tasks that still have a colliding address from before a renumbering."""
    ranges = {node_name(node): ranges_of(node) for node in nodes}
    found = []
    for one in collisions({each for some in ranges.values() for each in some}, cluster, networks, nodes):
        holders = short_list({name for name, some in ranges.items() if overlap([one.subnet], some)})
        found.append(collision(one.cause(holders), one.remedy, one.is_movable))
    found += _left_behind(networks, nodes, tasks)
    found = found or [ok(AREA, "no network collides with a node's addresses or routes")]
    if cluster.has_named_pools and not Pools.of(cluster).have_free_subnets(1, in_use(networks, ())):
        what = "the pool is full: there is no subnet for another network, and the nodes' network bridge is outside it"
        found.append(warning(AREA, what, "name a larger one: flota swarm update --default-addr-pool SUBNET"))
    return found


def collision(cause: str, remedy: str, is_movable: bool) -> CheckResult:
    """Return the finding for a collision. A user-chosen subnet gets only a warning: it may overlap on purpose."""
    return CheckResult(AREA, "failure" if is_movable else "warning", cause, remedy, code=SUBNET_CONFLICT_CODE)


def of_this_node(
    networks: Iterable[Network], address_ranges: Iterable[str], used: Container[str], misplaced: Container[str] = ()
) -> Iterator[CheckResult]:
    """Report local networks that collide with this node's addresses and routes, or that are in `misplaced`.

    `misplaced` has the IDs of networks that are outside the swarm's pool, or collide with another node or network.
    `used` has the IDs of the networks that have containers.
    """
    ranges = parsed(address_ranges)
    for network in networks:
        name, found = network.spec.annotations.name, overlap(subnets_of(network), ranges)
        if is_in_lan(network.spec) or (name == "bridge" and network.id not in used):
            continue
        if found is not None:
            subnet, why = str(found[0]), f"collides with {found[1]}, an address or route of this node"
        elif network.id in misplaced:
            subnet, why = (
                network.ipam[0].subnet,
                "is outside the swarm's pool, or collides with another node or network",
            )
        else:
            continue
        yield warning(
            AREA,
            f"subnet {subnet} of this node's network {name} {why}: containers on it cannot reach machines there",
            "stop all containers on it, then start them: it moves by itself"
            if name == "bridge"
            else f"remove network {name}, and create it again without --subnet",
        )


def _left_behind(networks: Sequence[Network], nodes: Sequence[Node], tasks: Sequence[Task]) -> Iterator[CheckResult]:
    ranges = {each for node in nodes for each in ranges_of(node)}
    own = {address for node in nodes for address in (node.status.address, node.description.data_path_address)}
    for network in networks:
        kept: dict[str, list[str]] = {}
        for task, address in retired_addresses(network, tasks):
            if overlap(parsed([address]), ranges):
                kept.setdefault(replacement(task), []).append(address)
        for remedy, addresses in sorted(kept.items()):
            what = f"on network {network.spec.annotations.name}, tasks still have {short_list(set(addresses))}"
            if shared := own.intersection(addresses):
                yield failure(AREA, f"{what}, and a node has {min(shared)}", remedy)
            else:
                yield warning(AREA, f"{what}: machines with such an address are out of reach", remedy)
