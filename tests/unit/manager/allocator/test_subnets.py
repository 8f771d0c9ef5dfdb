"""Subnets avoid the nodes' addresses and routes. Networks can be renumbered while tasks run."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import IPv4Network, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flota.manager.allocator.loop import Allocator
from flota.manager.cluster.bootstrap import create_cluster, first_identity, pool_warnings
from flota.manager.operations.networks.subnets import change_subnets
from flota.manager.store import LocalProposer, Store
from flota.rpc.errors import FlotaError
from flota.specs.networks.address_ranges import MAX_RANGES, first_free, parsed, reported
from flota.specs.networks.subnets import warnings_for_node
from flota.v1.control_pb2 import SubnetChange
from flota.v1.local_pb2 import InitRequest
from flota.v1.objects_pb2 import Cluster, Network, Node, Service, Task
from flota.v1.types_pb2 import TaskState
from tests.simulation.virtual_time import VirtualClock, run

IDENTITY, ROOT_KEY = first_identity()


class SubnetStore:
    """A new swarm's store, and its allocator."""

    def __init__(self) -> None:
        self.store = Store()
        LocalProposer(self.store)
        self.allocating: asyncio.Task[None] | None = None

    async def new_leader(self) -> None:
        if self.allocating is not None:
            self.allocating.cancel()
        self.allocating = asyncio.create_task(Allocator(self.store, VirtualClock()).run())
        await asyncio.sleep(1)

    async def write(self, change) -> None:
        await self.store.update(change)
        await asyncio.sleep(1)

    def network(self, name: str) -> Network:
        return self.store.networks.by_name(name)

    def subnets(self) -> dict[str, str]:
        return {one.spec.annotations.name: one.ipam[0].subnet for one in self.store.networks}

    async def join(self, *ranges: str) -> list[str]:
        told = warnings_for_node(parsed(ranges), self.store.cluster, list(self.store.networks), self.store.nodes)
        node = Node(id=f"n{len(self.store.nodes)}")
        node.description.address_ranges.extend(ranges)
        await self.write(lambda tx: tx.create(node))
        return told

    async def create_network(self, name: str, subnet: str = "") -> None:
        network = Network(id=name)
        network.spec.annotations.name = name
        if subnet:
            network.spec.ipam.add(subnet=subnet)
        await self.write(lambda tx: tx.create(network))

    async def create_service(self, **attachment) -> None:
        service = Service(id="web")
        service.spec.annotations.name = "web"
        service.spec.replicated.replicas = 1
        service.spec.task.networks.add(target=self.network("flota").id, **attachment)
        service.spec.endpoint.ports.add(target_port=80, published_port=8080)
        await self.write(lambda tx: tx.create(service))

    async def start(self, task_id: str) -> list[str]:
        """Create a task and return its IPv4 addresses."""
        service = self.store.services.get("web")
        task = Task(id=task_id, service_id="web", slot=1, spec=service.spec.task)
        task.endpoint.spec.CopyFrom(service.spec.endpoint)
        task.status.state = TaskState.TASK_STATE_NEW
        await self.write(lambda tx: tx.create(task))
        return [one.addresses[0] for one in self.store.tasks.get(task_id).networks]

    async def change(self, **change) -> None:
        def update(tx) -> None:
            cluster = Cluster()
            cluster.CopyFrom(next(iter(tx.clusters)))
            change_subnets(tx, cluster, SubnetChange(**change))
            tx.update(cluster)

        await self.write(update)


def in_swarm(
    story: Callable[[SubnetStore], Awaitable[None]], ranges: Sequence[str] = (), pools: Sequence[str] = ()
) -> None:
    async def whole() -> None:
        swarm, init = SubnetStore(), InitRequest(address_ranges=ranges, address_pools=pools)
        pem, root = IDENTITY.certificate_pem, IDENTITY.root_pem
        await swarm.write(lambda tx: create_cluster(tx, init, "c", "m1", "m1", pem, root, ROOT_KEY))
        await swarm.new_leader()
        try:
            await story(swarm)
        finally:
            swarm.allocating.cancel()

    run(whole())


@pytest.mark.parametrize(
    ("ranges", "pools", "ingress", "default"),
    [
        (["192.168.1.0/24", "0.0.0.0/1"], [], "10.0.0.0/24", "10.0.1.0/24"),
        (["10.0.0.0/24"], [], "10.0.1.0/24", "10.0.2.0/24"),
        (["10.0.1.7/32"], [], "10.0.0.0/24", "10.0.2.0/24"),
        (["10.0.0.0/16"], [], "10.1.0.0/24", "10.1.1.0/24"),
        (["10.0.0.0/8"], [], "172.16.0.0/24", "172.16.1.0/24"),
        ([], ["10.20.0.0/16"], "10.20.0.0/24", "10.20.1.0/24"),
        ([], ["10.20.0.0/24"], "10.0.0.0/24", "10.20.0.0/24"),
    ],
)
def test_the_initial_networks_avoid_the_nodes_routes(ranges, pools, ingress, default) -> None:
    async def story(swarm: SubnetStore) -> None:
        assert swarm.subnets() == {"ingress": ingress, "flota": default}

    in_swarm(story, ranges, pools)
    assert not pool_warnings(InitRequest(address_ranges=ranges, address_pools=pools))


def test_a_pool_covered_by_a_route_causes_a_warning() -> None:
    [warning] = pool_warnings(InitRequest(address_ranges=["10.0.0.0/8"], address_pools=["10.20.0.0/16"]))
    assert warning.endswith("flota swarm update --default-addr-pool 172.16.0.0/16")


@pytest.mark.parametrize("attachment", [{}, {"driver_options": {"stable-address": "true"}}])
def test_renumbering_under_a_running_task(attachment) -> None:
    async def story(swarm: SubnetStore) -> None:
        await swarm.create_service(**attachment)
        old, on_ingress = await swarm.start("old")
        before = swarm.store.tasks.get("old")
        old_vip = swarm.store.services.get("web").endpoint.virtual_ips[0].address.partition("/")[0]
        told = await swarm.join("10.0.0.0/22")
        assert [one.rpartition(": ")[2] for one in told] == ["flota swarm update --renumber"] * 2
        await swarm.create_network("later")
        assert swarm.subnets()["later"] == "10.0.4.0/24"

        await swarm.change(renumber=True)
        assert {swarm.subnets()["ingress"], swarm.subnets()["flota"]} == {"10.0.5.0/24", "10.0.6.0/24"}
        assert swarm.store.tasks.get("old") == before
        await swarm.new_leader()
        retired = swarm.network("flota").retired
        assert dict(retired.virtual_ips) == {old_vip: "web"}
        assert {str(one) for prefix in retired.in_use for one in ip_network(prefix)} == {old_vip, old.partition("/")[0]}
        assert list(swarm.network("ingress").retired.in_use) == [on_ingress.replace("/24", "/32")]
        fresh = [*await swarm.start("new"), swarm.store.services.get("web").endpoint.virtual_ips[0].address]
        assert len(set(fresh)) == 3
        assert all(one.startswith(("10.0.5.", "10.0.6.")) for one in fresh)

        await swarm.write(lambda tx: tx.remove(tx.tasks.get("old")))
        assert not any(one.HasField("retired") for one in swarm.store.networks)
        assert swarm.network("ingress").ipam[1].subnet.startswith("fd")

    in_swarm(story)


def test_changing_the_pools_renumbers_only_automatic_subnets() -> None:
    async def story(swarm: SubnetStore) -> None:
        await swarm.create_network("mine", "10.9.0.0/24")
        [told] = await swarm.join("10.9.0.0/16")
        assert told.endswith("remove network mine, and create it with another --subnet")
        await swarm.change(address_pools=["172.30.0.0/16"], ingress_subnet="172.29.0.0/22")
        await swarm.create_network("later")
        assert swarm.subnets() == {
            "ingress": "172.29.0.0/22", "flota": "172.30.0.0/24", "mine": "10.9.0.0/24", "later": "172.30.1.0/24"
        }  # fmt: skip
        assert not any(one.HasField("retired") for one in swarm.store.networks)

    in_swarm(story)


def test_the_suggested_pool_resolves_a_route_that_covers_the_whole_pool() -> None:
    async def story(swarm: SubnetStore) -> None:
        pool = (await swarm.join("10.0.0.0/8"))[0].rpartition("--default-addr-pool ")[2]
        await swarm.create_network("meanwhile")
        with pytest.raises(FlotaError, match=f"has no room for 3 more /24 .* --default-addr-pool {pool}"):
            await swarm.change(renumber=True)
        await swarm.change(address_pools=[pool])
        assert not await swarm.join("10.0.0.0/8")

    in_swarm(story)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"ingress_subnet": "10.0.1.0/25"}, "overlaps 10.0.1.0/24 of network flota"),
        ({"ingress_subnet": "192.168.0.0/16"}, "overlaps 192.168.1.0/24, an address or route of node m1"),
        ({"ingress_subnet": "127.0.0.0/24"}, "an IPv4 network from /8 to /29 is needed"),
        ({"ingress_subnet": "fd00::/64"}, "an IPv4 network from /8 to /29 is needed"),
        ({"address_pools": ["10.5.0.1/16"]}, "invalid address pool"),
        ({"address_pools": ["0.0.0.0/0"]}, "overlaps 224.0.0.0/4, whose addresses tasks cannot have"),
        ({"address_pools": ["127.0.0.0/16"]}, "overlaps 127.0.0.0/8"),
        ({"address_pools": ["169.254.0.0/16"]}, "overlaps 169.254.0.0/16"),
        ({"ingress_subnet": "169.0.0.0/8"}, "an IPv4 network from /8 to /29 is needed"),
        ({"address_pools": ["10.5.0.0/24"]}, "has no room for 2 more"),
    ],
)
def test_refusals_change_nothing(change, why) -> None:
    async def story(swarm: SubnetStore) -> None:
        before = swarm.store.index
        with pytest.raises(FlotaError, match=why):
            await swarm.change(**change)
        assert swarm.store.index == before

    in_swarm(story, ["192.168.1.0/24"])


def test_a_new_pool_must_fit_the_tasks_of_the_renumbered_networks() -> None:
    async def story(swarm: SubnetStore) -> None:
        await swarm.create_service()
        for number in range(6):
            await swarm.start(f"t{number}")
        with pytest.raises(FlotaError, match="has no room for 4 more /29"):
            await swarm.change(address_pools=["10.5.0.0/28"], subnet_length=29)

    in_swarm(story)


def test_fixed_addresses_prevent_renumbering() -> None:
    async def story(swarm: SubnetStore) -> None:
        await swarm.create_service(addresses=["10.0.1.77"])
        with pytest.raises(FlotaError, match=r"service web has the fixed address 10\.0\.1\.77"):
            await swarm.change(address_pools=["10.5.0.0/16"])

    in_swarm(story)


@given(st.lists(st.tuples(st.integers(0, 4095), st.integers(20, 32))), st.integers(20, 28))
def test_first_free_is_the_first_that_overlaps_nothing(some, length) -> None:
    pool = IPv4Network("10.0.0.0/20")
    taken = [IPv4Network((int(pool[offset]), bits), strict=False) for offset, bits in some]
    free = (one for one in pool.subnets(new_prefix=length) if not any(map(one.overlaps, taken)))
    assert first_free([pool], length, taken) == next(free, None)


def test_many_ranges_are_aggregated_into_fewer_covering_ranges() -> None:
    many = [f"10.{high}.{low}.1" for high in range(10) for low in range(0, 200, 2)]
    told = parsed(reported([*many, "127.0.0.1/8", "fe80::1/64", "/0", ""]))
    assert len(told) <= MAX_RANGES
    assert all(str(one).startswith("10.") for one in told)
    assert all(any(map(one.overlaps, told)) for one in parsed(many))
