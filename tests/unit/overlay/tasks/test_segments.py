"""Which networks exist on a node, and the interfaces of their tasks, in the real kernel."""

import asyncio

import pytest

from flota.overlay.errors import (
    NoSuchDevice,
    PortTaken,
)
from flota.overlay.kernel import spare_namespaces
from flota.overlay.tasks import lan
from flota.specs.networks.network_options import MTU_OPTION, TOGETHER_OPTION
from tests.unit.overlay.testbed import (
    BACK,
    INTERNAL,
    OUTSIDE6,
    changed,
    in_testbed,
    network,
    port,
    task,
    until,
)


@in_testbed
async def test_an_unused_network_lingers_unless_it_is_discarded_or_its_vni_is_needed(testbed, monkeypatch):
    monkeypatch.setattr(spare_namespaces, "_MAX_SPARES", 1)
    successor = changed(INTERNAL, id="successor", vni=BACK.vni)
    node = await testbed.node(BACK, INTERNAL, successor, linger=4)
    assert "table inet flota\n" in node.nft("list tables")
    await node.detach(await node.run(task("web5", BACK, INTERNAL)))
    await testbed.assign(*node.peers(task("far9", BACK), node_id="n9", vtep="192.0.2.9"))
    await asyncio.sleep(3)
    assert node.files() == {"net-back", "net-internal"}
    await node.overlay.attach(task("web6", BACK))
    assert "10.0.2.9" in node.segment(BACK).ip("neighbour")
    await node.overlay.discard(["back"])
    assert "net-internal" in node.files()
    await asyncio.sleep(4)
    await node.overlay.detach("web6")
    assert node.files() == {"net-back"}
    await node.detach(await node.run(task("web7", INTERNAL)))
    await node.detach(await node.run(task("web8", successor)))
    assert node.files() == {"net-successor", "net-internal"}
    await node.overlay.discard(["successor", "internal"])
    assert node.files() == set()
    assert "elements" not in node.nft("list set inet flota identifiers")
    await node.stop()
    assert node.nft("list tables") == ""


@in_testbed
async def test_local_networks_have_no_vxlan_check_no_sources_and_may_keep_containers_apart(testbed):
    shared = changed(network(1, "shared", ipv6=False, driver={"name": "bridge"}), vni=0, local=True)
    options = {TOGETHER_OPTION: "false", MTU_OPTION: "1300"}
    apart = changed(network(2, "apart", ipv6=False, driver={"name": "bridge", "options": options}), vni=0, local=True)
    node = await testbed.node(local=[shared, apart])
    web, _ = [await node.run(task(name, shared, apart)) for name in ("web5", "db6")]
    await node.stop()
    await node.start("web5", "db6", local=[shared, apart])
    await node.sync()
    await asyncio.sleep(11)
    assert {"br0", "vxlan0"} & node.segment(shared).links().keys() == {"br0"}
    assert node.addresses("fl-shared") != node.addresses("fl-apart")
    assert [web.links()[name].mtu for name in ("eth0", "eth1")] == [1500, 1300]
    web.ip("address add 10.0.1.77/32 dev eth0; route add 10.0.1.6 dev eth0 src 10.0.1.77")
    assert web.connect("10.0.1.6").source == "10.0.1.77"
    assert web.is_dropped("10.0.2.6")
    node.overlay.set_local([shared])
    assert [node.overlay.name_of(name) for name in ("shared", "apart")] == ["shared", ""]
    await node.stop()
    await node.start()
    assert (node.files(), node.nft("list tables")) == (set(), "")


@in_testbed
async def test_a_task_in_the_lan_announces_its_address_and_frees_it_at_once(testbed):
    office = network(7, "office", driver={"name": "macvlan", "options": {"parent": "lan0", MTU_OPTION: "1400"}})
    absent = network(8, "absent", driver={"name": "macvlan", "options": {"parent": "lan1.5"}})
    node, outside = await testbed.node(office, absent, BACK), testbed.outside
    outside.sysctl("ipv4.neigh.lan0.locktime", 0)
    outside.ip("address add 10.0.7.1/24 dev lan0; neighbour add 10.0.7.5 lladdr 02:00:00:00:00:99 dev lan0 nud stale")
    with pytest.raises(NoSuchDevice):
        await node.overlay.attach(task("web5", office, absent))
    with pytest.raises(PortTaken):
        await node.overlay.attach(task("web5", office, ports=[port(90, mode="host")]))
    web = await node.run(task("web5", BACK, office, ports=[port(90, mode="host")]))
    await until(lambda: "02:42:0a:00:07:05" in outside.ip("neighbour"))
    assert (web.links()["eth1"].mtu, node.files()) == (1400, {"web5", "net-back"})
    outside.ip("route add 192.0.2.1 dev lan0 src 10.0.7.1")
    assert [outside.connect(*end).source for end in (("10.0.7.5", 80), (node.address, 90))] == ["10.0.7.1"] * 2
    await node.overlay.change("web5", task("web5", BACK).networks)
    assert {"eth0", "eth1"} & web.links().keys() == {"eth0"}
    web.ip("rule delete priority 30002")
    await node.overlay.change("web5", web.task.networks)
    await node.settle()
    assert outside.reaches("10.0.7.5") == outside.reaches(node.address, 90) == "web5"
    await node.detach(web)
    await node.run(task("next5", office))
    assert outside.reaches("10.0.7.5") == "next5"
    await node.stop()
    await node.start()
    assert outside.is_dropped("10.0.7.5")


@in_testbed
async def test_a_vlan_device_is_removed_with_its_last_network_and_only_if_flota_created_it(testbed):
    node = await testbed.machine()
    node.ip("link add lan0.5 group 987258 type bridge; link add lan0.6 type bridge")
    for name, parent in {"a": "lan0.5", "b": "lan0.5", "c": "lan0.6", "d": "lan0.7", "plain": "lan0"}.items():
        lan.VlanDevices(node.directory).use(name, lan.Lan(name, parent, "macvlan", (), 0))
    for in_use, devices in ((["b", "plain"], {"lan0.5", "lan0.6"}), (["plain"], {"lan0.6"})):
        lan.VlanDevices(node.directory).release(in_use)
        assert {name for name in node.links() if "." in name} == devices
    assert node.files() == set()


@in_testbed
async def test_ipv4_tasks_get_a_hidden_ipv6_uplink_only_where_the_node_depends_on_ipv6(testbed):
    node = await testbed.node(BACK, INTERNAL)
    testbed.outside.listen()
    node.ip(f"route add default via {OUTSIDE6}")
    assert "eth1" not in (await node.run(task("early4", BACK))).links()
    node.ip("route delete default")
    web, db = await node.run(task("web5", BACK)), await node.run(task("db6", BACK))
    assert "eth1" not in (await node.run(task("vault7", INTERNAL))).links()
    await node.overlay.change("web5", task("web5", BACK, INTERNAL).networks)
    assert web.connect(OUTSIDE6).source == "2001:db8::1"
    assert web.is_dropped(*db.addresses("eth1"))
    assert [len(record.networks) for record in node.overlay.attached()] == [1, 2, 1, 1]


@in_testbed
async def test_namespaces_have_the_settings_that_containers_and_the_mesh_rely_on(testbed):
    node = await testbed.node(BACK)
    web = await node.run(task("web5", BACK))
    in_task = {
        "ipv4.ip_unprivileged_port_start": "0",
        "ipv4.ping_group_range": "0\t2147483647",
        "ipv4.conf.eth0.accept_redirects": "0",
        "ipv6.conf.eth0.disable_ipv6": "1",
        **{f"ipv6.conf.eth0.accept_{what}": "0" for what in ("dad", "ra", "redirects")},
    }
    in_network = {
        "ipv6.conf.br0.accept_dad": "0",
        "ipv6.conf.br0.disable_ipv6": "1",
        **{f"ipv4.conf.{link}.{name}": "0" for link in ("all", "br0") for name in ("rp_filter", "send_redirects")},
    }
    for host, settings in ((web, in_task), (node.segment(BACK), in_network), (node, {"ipv6.conf.all.forwarding": "0"})):
        assert {name: host.sysctl(name) for name in settings} == settings
    device = node.segment(BACK).ip("link show vxlan0", "-details")
    for setting in ("mtu 1450", "id 5002 local 192.0.2.1", "nolearning", "learning off flood off", "neigh_suppress on"):
        assert setting in device
