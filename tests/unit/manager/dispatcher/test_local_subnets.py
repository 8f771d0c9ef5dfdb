"""The subnets that the leader offers to workers for node-local networks."""

from ipaddress import IPv4Network
from random import Random

from flota.specs.networks.local_subnets import Source
from flota.specs.networks.subnets import Pools
from flota.v1.objects_pb2 import Cluster, Network, NodeDescription
from flota.v1.types_pb2 import IpamConfig
from tests.unit.manager.dispatcher.swarm import DispatcherSwarm


def test_a_configured_pool_offers_its_highest_free_subnets() -> None:
    random, ranges = Random(1), (IPv4Network("10.200.0.0/19"), IPv4Network("10.9.0.0/20"))
    source = Source(Pools(ranges))
    for _ in range(300):
        near = (int(random.choice(ranges)[0]) + random.randrange(-4096, 12288) for _ in range(random.randrange(8)))
        taken = [IPv4Network((one, random.randint(19, 32)), strict=False) for one in near]
        every = [one for pool in ranges for one in pool.subnets(new_prefix=24)]
        free = [one for one in reversed(every) if not any(map(one.overlaps, taken))]
        assert source.clear_of(map(source.span, taken)) == free[:64]


async def test_offered_subnets_avoid_the_address_ranges_of_all_nodes(swarm: DispatcherSwarm) -> None:
    w1 = await (await swarm.node("w1")).connect()
    w2 = await (await swarm.node("w2")).connect()

    async def first_is(subnet: str) -> None:
        await w1.until(lambda: w1.sessions[-1].local_subnets.subnets[:1] == [subnet])

    await first_is("172.17.0.0/16")
    await w2.heartbeat(NodeDescription(address_ranges=["172.17.9.0/24", "172.18.0.1"]))
    await first_is("172.19.0.0/16")
    await w2.heartbeat(NodeDescription(address_ranges=["172.16.0.0/12", "192.168.0.0/16"]))
    await first_is("10.255.0.0/20")
    await w2.heartbeat(NodeDescription(address_ranges=["172.0.0.0/8", "192.0.0.0/8", "10.0.0.0/8", "100.0.0.0/8"]))
    await first_is("172.17.0.0/16")


async def test_offered_subnets_avoid_swarm_networks_even_if_the_pool_is_full(swarm: DispatcherSwarm) -> None:
    def name_pool(cluster: Cluster) -> None:
        cluster.address_pools[:], cluster.has_named_pools = ["10.200.0.0/23"], True

    w1 = await (await swarm.node("w1")).connect()

    async def offered(*subnets: str) -> None:
        await w1.until(lambda: tuple(w1.sessions[-1].local_subnets.subnets) == subnets)

    await swarm.change("c1", name_pool, "clusters")
    await offered("10.200.1.0/24", "10.200.0.0/24")
    await swarm.create(Network(id="last", ipam=[IpamConfig(subnet="10.200.1.0/24")]))
    await offered("10.200.0.0/24")
    await swarm.create(Network(id="first", ipam=[IpamConfig(subnet="10.200.0.0/24")]))
    await offered("172.17.0.0/16")
    await swarm.create(Network(id="asked", ipam=[IpamConfig(subnet="172.17.3.0/24")]))
    await offered("172.18.0.0/16")
