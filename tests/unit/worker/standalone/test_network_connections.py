"""Connecting and disconnecting a standalone container in any state. Its stored record is the source of truth."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from flota.specs.networks.network_options import BRIDGE, HOST, NONE
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.dispatcher_pb2 import AttachNetworkRequest
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import IpamConfig, NetworkAttachment, NetworkAttachmentConfig
from flota.worker.standalone.bridges import Bridges
from flota.worker.standalone.network_attachments import NetworkAttachments
from flota.worker.standalone.network_connections import Wiring, updated_hosts
from tests.unit.worker.overlay import Overlay


class Node:
    """A node with the single container `al`."""

    def __init__(self, directory: Path) -> None:
        self.overlay = Overlay()
        self.bridges = Bridges(directory, self.overlay, NetworkAttachments(_no_managers, lambda task_id, status: None))
        self.bridges.start()
        self.ids: dict[str, str] = {}
        self.record = PlainContainer()
        self.record.task.id = "c1"
        self.record.task.service_annotations.name = "al"
        self.saved: list[list[str]] = []
        self.hosts = "127.0.0.1 localhost\n"
        self.wiring = Wiring(self.record, self.bridges, self._save, self._edit_hosts)
        self.events: list[tuple[str, str]] = []
        self.bridges.on_event = lambda task_id, action, network: self.events.append(
            (action, network.spec.annotations.name)
        )

    async def add_network(self, name: str, number: int) -> None:
        spec = NetworkSpec(ipam=[IpamConfig(subnet=f"172.30.{number}.0/29")])
        spec.annotations.name, spec.driver.name = name, BRIDGE
        self.ids[name] = (await self.bridges.create(spec)).id

    def _save(self) -> None:
        self.saved.append([one.target for one in self.record.task.spec.networks])

    async def _edit_hosts(self, change: Callable[[str], str]) -> None:
        self.hosts = change(self.hosts)

    async def start(self, *names: str) -> None:
        """Start the container on these networks, or on those in its record if none are given."""
        task = self.record.task
        if names:
            del task.spec.networks[:]
            task.spec.networks.extend(NetworkAttachmentConfig(target=self.ids[name]) for name in names)
        started = Task()
        started.CopyFrom(task)
        started.networks.extend(NetworkAttachment(network_id=one.target) for one in task.spec.networks)
        await self.bridges.attach(started)

    async def connect(self, name: str, *, priority: int = 0, address: str = "") -> None:
        target = self.ids.get(name, name)
        wanted = NetworkAttachmentConfig(target=target, addresses=[address] if address else ())
        await self.wiring.connect(wanted, priority)

    async def disconnect(self, name: str) -> None:
        await self.wiring.disconnect(self.ids.get(name, name))

    def is_on(self) -> list[str]:
        """Return the networks that the container's namespace is attached to, in order."""
        names = {network_id: name for name, network_id in self.ids.items()}
        return [names[one.network_id] for one in self.overlay.tasks["c1"].networks]

    def wants(self) -> list[str]:
        """Return the networks in the container's record."""
        names = {network_id: name for name, network_id in self.ids.items()}
        return [names.get(one.target, one.target) for one in self.record.task.spec.networks]


async def _no_managers(request: AttachNetworkRequest) -> str:
    raise FailedPrecondition("there are no managers")


@pytest.fixture
async def node(tmp_path: Path) -> Node:
    node = Node(tmp_path)
    await node.add_network("left", 1)
    await node.add_network("right", 2)
    return node


async def test_a_running_container_is_connected_and_disconnected(node: Node) -> None:
    await node.start("right")
    await node.connect("left")
    assert node.is_on() == ["left", "right"], "by name: the first has the default routes, as Docker has it"
    assert node.saved[-1] == [node.ids["right"], node.ids["left"]]
    node.overlay.events.clear()
    await node.disconnect("left")
    assert node.overlay.events == [f"withdrawn {node.ids['left'][:4]}", "changed"], "no name leads to it first"
    assert (node.is_on(), node.wants()) == (["right"], ["right"])
    assert node.events == [("connect", "right"), ("connect", "left"), ("disconnect", "left")]
    await node.bridges.remove(node.ids["left"])


async def test_a_priority_decides_which_network_comes_first(node: Node) -> None:
    await node.start("left")
    await node.connect("right", priority=1)
    assert node.is_on() == ["right", "left"]


async def test_a_change_that_the_kernel_refuses_is_rolled_back(node: Node) -> None:
    await node.start("left")
    node.overlay.refuses = True
    with pytest.raises(FailedPrecondition, match="a link"):
        await node.connect("right")
    assert (node.is_on(), node.wants()) == (["left"], ["left"])
    with pytest.raises(FailedPrecondition, match="a link"):
        await node.disconnect("left")
    assert (node.is_on(), node.wants()) == (["left"], ["left"])
    assert node.overlay.events[-1] == f"told {node.ids['left'][:4]}", "names lead to it again"
    node.overlay.refuses = False
    for number in range(2, 7):
        await node.connect("right", address=f"172.30.2.{number}")
        await node.disconnect("right")


async def test_invalid_connects_and_disconnects_are_refused(node: Node) -> None:
    await node.start("left")
    with pytest.raises(AlreadyExists, match="endpoint with name al already exists in network left"):
        await node.connect("left")
    for name in (HOST, NONE):
        with pytest.raises(InvalidArgument, match=name):
            await node.connect(name)
    with pytest.raises(FailedPrecondition, match="is not connected to network right"):
        await node.disconnect("right")
    with pytest.raises(InvalidArgument, match="user defined networks only"):
        await node.connect(BRIDGE, address="172.17.0.9")
    assert node.wants() == ["left"]


async def test_connecting_a_stopped_container_changes_only_its_record(node: Node) -> None:
    await node.connect("left")
    await node.connect("left")
    await node.connect("right", priority=2)
    assert node.wants() == ["left", "right"]
    assert [(one.target, list(one.addresses)) for one in node.wiring.shown()] == [("left", []), ("right", [])]
    await node.start()
    assert [one.target for one in node.wiring.shown() if one.addresses] == ["left", "right"]


async def test_a_container_that_exits_during_a_connect_gets_the_network_at_its_next_start(node: Node) -> None:
    await node.start("left")
    node.overlay.gate.clear()
    connecting = asyncio.create_task(node.connect("right"))
    await node.overlay.changing.wait()
    del node.overlay.tasks["c1"]
    node.overlay.gate.set()
    await connecting
    assert node.wants() == ["left", "right"]
    await node.bridges.detach("c1")
    await node.start()
    assert node.is_on() == ["left", "right"]


async def test_a_connect_completes_after_its_caller_is_cancelled(node: Node) -> None:
    await node.start("left")
    node.overlay.gate.clear()
    connecting = asyncio.create_task(node.connect("right"))
    await node.overlay.changing.wait()
    connecting.cancel()
    await asyncio.gather(connecting, return_exceptions=True)
    node.overlay.gate.set()
    await node.wiring.settle()
    assert (node.is_on(), node.wants()) == (["left", "right"], ["left", "right"])


async def test_settle_finishes_a_change_that_a_crash_interrupted(node: Node) -> None:
    """The namespace and the record each have a network that the other lacks."""
    await node.start("left")
    del node.record.task.spec.networks[:]
    node.record.task.spec.networks.add(target=node.ids["right"], addresses=["172.30.2.5"])
    node.record.gateway_priorities[node.ids["right"]] = 3
    await node.wiring.settle()
    assert node.is_on() == ["right"]
    place = node.overlay.tasks["c1"].networks[0]
    assert (list(place.addresses), place.gateway_priority) == (["172.30.2.5/29"], 3)


async def test_the_hosts_entry_follows_the_containers_addresses(node: Node) -> None:
    node.record.task.spec.container.hostname = "box"
    await node.start("left")
    node.hosts = "127.0.0.1 localhost\n172.30.1.2 box\n10.0.0.1 other\n"
    await node.connect("right")
    assert "172.30.1.2 box\n" in node.hosts
    await node.disconnect("left")
    assert node.hosts == "127.0.0.1 localhost\n10.0.0.1 other\n172.30.2.2 box\n"


def test_hosts_lines_written_by_users_are_preserved() -> None:
    text = "127.0.0.1 localhost\n\n# 1.2.3.4 box\n1.2.3.4 box\n9.9.9.9 box mine\n"
    kept = "127.0.0.1 localhost\n\n# 1.2.3.4 box\n9.9.9.9 box mine\n"
    assert updated_hosts(text, "box", {"1.2.3.4"}, ["5.6.7.8"]) == kept


async def test_renaming_a_running_container_changes_its_dns_name(node: Node, tmp_path: Path) -> None:
    """The new name must survive a worker restart, although the overlay still has the name from the attach."""
    await node.start("left")

    def found(name: str) -> int | None:
        names = node.overlay.model.names(node.ids["left"])
        addresses = names.lookup(name) if names is not None else None
        return None if addresses is None else len(addresses)

    assert (found("al"), found("bert")) == (1, None)
    node.record.task.service_annotations.name = "bert"
    node.bridges.rename(node.record.task)
    assert (found("al"), found("bert")) == (None, 1)

    node.bridges = Bridges(tmp_path, node.overlay, NetworkAttachments(_no_managers, lambda task_id, status: None))
    node.bridges.start()
    await node.bridges.restore()
    node.bridges.rename(node.record.task)
    assert (found("al"), found("bert")) == (None, 1)
    with pytest.raises(FailedPrecondition, match='name:"bert"'):
        await node.bridges.remove(node.ids["left"])


async def test_a_network_that_is_being_removed_gets_no_container(node: Node) -> None:
    removal, start = await asyncio.gather(
        node.bridges.remove(node.ids["left"]), node.start("left"), return_exceptions=True
    )
    assert removal is None
    assert "not found" in str(start)


async def test_concurrent_creates_cannot_take_the_same_name(node: Node) -> None:
    first, second = await asyncio.gather(node.add_network("new", 3), node.add_network("new", 4), return_exceptions=True)
    assert first is None
    assert isinstance(second, AlreadyExists)
