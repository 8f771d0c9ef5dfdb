"""Attaching, changing and detaching a task, in the real kernel."""

import asyncio
from unittest.mock import Mock

import pytest

from flota.base import conditions
from flota.overlay.errors import (
    BadAddress,
    KernelRefused,
    NotAttached,
    UnknownNetwork,
)
from flota.overlay.ingress.proxies import Proxies
from flota.overlay.tasks import interfaces
from tests.unit.overlay.testbed import (
    APP,
    BACK,
    INTERNAL,
    REFUSED,
    changed,
    in_testbed,
    network,
    port,
    service,
    task,
)


@in_testbed
async def test_a_running_task_changes_its_networks_completely_or_not_at_all(testbed):
    clash = changed(network(4, "clash"), vni=APP.vni)
    node = await testbed.node(APP, BACK, clash, service("db", APP, 100))
    await node.run(task("db6", APP))
    web = await node.run(task("web5", BACK, ports=[port(90, mode="host")]))

    def recorded():
        [attached] = (record for record in node.overlay.attached() if record.id == "web5")
        assert interfaces.recall(node.directory)["web5"] == attached
        return [place.network_id for place in attached.networks]

    with pytest.raises(NotAttached):
        await node.overlay.change("other", [])
    with pytest.raises(KernelRefused, match="has that VNI"):
        await node.overlay.change("web5", task("web5", APP, clash).networks)
    await testbed.assign(changed(clash, vni=7, ipam=[{"subnet": "10.0.4.0/24", "gateway": "10.9.9.9"}]))
    with pytest.raises(KernelRefused, match="default route"):
        await node.overlay.change("web5", task("web5", clash).networks)
    assert (recorded(), web.routes()) == (["back"], {"default": "10.0.2.1", "10.0.2.0/24": "eth0"})
    assert [await web.resolve(name) for name in ("web", "db")] == [["10.0.2.5"], "NXDOMAIN"]
    assert "net-clash" not in node.files()

    await node.overlay.change("web5", [changed(task("web5", APP).networks[0], links=["db:SQL"])])
    assert [web.reaches(address) for address in ("10.0.1.100", "fd00:1::100")] == ["db6", "db6"]
    assert (recorded(), web.routes()) == (["app"], {"default": "10.0.1.1", "10.0.1.0/24": "eth1"})
    assert [await web.resolve(name) for name in ("web", "sql")] == ["NXDOMAIN", ["10.0.1.100"]]
    assert node.files() == {"web5", "db6", "net-app"}
    await node.settle()
    assert [testbed.outside.reaches(address, 90) for address in (node.address, "2001:db8::1")] == ["web5", "web5"]
    await node.overlay.change("web5", task("web5", APP, BACK).networks)
    assert web.routes() == {"default": "10.0.1.1", "10.0.1.0/24": "eth1", "10.0.2.0/24": "eth0"}
    await node.settle()
    web.nft("flush ruleset")
    with pytest.raises(KernelRefused):
        await node.overlay.change("web5", web.task.networks)
    assert recorded() == ["app", "back"]


@in_testbed
async def test_a_failed_attach_leaves_nothing_and_leftovers_do_not_block_the_next(testbed, monkeypatch):
    broken = changed(INTERNAL, spec={}, ipam=[{"subnet": "10.0.3.0/24", "gateway": "10.9.9.9"}])
    node = await testbed.node(BACK, broken)
    container = changed(task("box5", BACK, ports=[port(90, mode="host")]), service_id="")
    for networks, error in (
        (task("box5", APP).networks, UnknownNetwork),
        (task("box5", BACK, BACK).networks, BadAddress),
        ([{"network_id": "back"}], BadAddress),
        (task("box500", BACK).networks, BadAddress),
        (task("box5", INTERNAL).networks, KernelRefused),
    ):
        with pytest.raises(error):
            await node.overlay.attach(changed(container, networks=networks))
    with monkeypatch.context() as patch:
        patch.setattr(Proxies, "add", Mock(side_effect=OSError("no descriptors")))
        with pytest.raises(OSError, match="no descriptors"):
            await node.overlay.attach(changed(container, id="failed"))
    assert (node.files(), node.nft("list tables"), node.overlay.attached()) == (set(), "", [])

    for leftover in ("box5", "net-back"):
        (node.directory / "netns" / leftover).touch()
    node.ip("link add fl-back type bridge")
    await node.run(task("db6", BACK))
    node.segment(BACK).ip("link add tbox5 type bridge")
    for _ in range(2):
        # A container's port is open when its start returns, and closed when its stop does.
        await node.overlay.attach(container)
        assert "tcp . 90" in node.nft("list map inet flota published")
        await node.overlay.detach("box5")
        assert "tcp . 90" not in node.nft("list map inet flota published")


@in_testbed
async def test_a_starting_or_stopping_task_refuses_no_connection_and_may_deliver_its_last_data(testbed, monkeypatch):
    monkeypatch.setattr("flota.overlay.task_lifecycle._DRAIN_TIMEOUT", 0.05)
    node, now = await testbed.node(BACK), asyncio.get_running_loop().time
    web, client = await node.run(task("web5", BACK)), await node.run(task("client6", BACK))
    connection = client.connect("10.0.2.5")
    await node.overlay.hold_closed_ports(task("other7"), True)
    await node.overlay.hold_closed_ports(web.task, True)
    assert client.is_dropped("10.0.2.5", 81)
    await node.overlay.hold_closed_ports(web.task, False)
    assert client.reaches("10.0.2.5", 81) == REFUSED
    client.server.close()
    for name in ("web5", "client6", "other7"):
        await node.overlay.close(name)
    assert client.is_dropped("10.0.2.5", 81)
    assert web.reaches("10.0.2.6") == REFUSED

    client.drop("tcp sport 80")
    connection.accepted.close()
    for name, delay in (("web5", 0.06), ("client6", 0)):
        began = now()
        await node.overlay.detach(name)
        assert now() - began == pytest.approx(delay)


@in_testbed
async def test_a_task_that_cannot_be_restored_is_reported_until_it_is_detached(testbed):
    node = await testbed.node(INTERNAL)
    web, intact = [await node.run(task(name, INTERNAL)) for name in ("web5", "intact7")]
    await node.stop()
    web.listen(61053, "127.0.0.11")
    (node.directory / "dns-names").unlink()
    await node.start("web5", "intact7")
    assert await intact.resolve("db") == "SERVFAIL"
    await asyncio.sleep(conditions.PERSISTENCE)
    assert "web5" in str(conditions.listed())
    await node.detach(web)
    assert not conditions.listed()
    testbed.failures.clear()


@in_testbed
async def test_a_task_gets_the_changes_that_arrive_while_it_is_attached(testbed, monkeypatch):
    node = await testbed.node(INTERNAL)
    db = await node.run(task("db6", INTERNAL))
    await node.overlay.attach(changed(task("early7", INTERNAL), allow_from=["other"]))
    assert db.is_dropped("10.0.3.7")
    late = service("db", INTERNAL, 100), service("web", INTERNAL, allow_from=["other"])
    monkeypatch.setattr(Proxies, "add", lambda *_: testbed.assign(*late))
    await node.overlay.attach(task("web5", INTERNAL))
    assert db.is_dropped("10.0.3.5")
    assert (await node.run(task("web5", INTERNAL), ready=False)).reaches("10.0.3.100") == "db6"
