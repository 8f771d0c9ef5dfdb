"""A network follows its peers, its subnets and its node's address while tasks run, in the real kernel."""

import asyncio
import socket
from unittest.mock import Mock

from flota.overlay.kernel.netlink import RouteSocket
from tests.unit.overlay.testbed import (
    APP,
    BACK,
    INGRESS,
    OUTSIDE,
    OUTSIDE6,
    changed,
    in_testbed,
    network,
    task,
    until,
)


@in_testbed
async def test_entries_depend_only_on_the_current_peers_and_a_refused_one_blocks_no_other(testbed):
    node = await testbed.node(INGRESS)
    segment = node.segment(INGRESS)
    alone = segment.snapshot()
    [peer] = node.peers(task("web5", INGRESS), node_id="n2", vtep="192.0.2.2")
    await testbed.assign(peer)
    with_peer = segment.snapshot()
    await testbed.assign(changed(peer, node_id="n3", vtep="192.0.2.3"))
    assert "10.0.9.5 dev br0 lladdr 02:66:c0:00:02:03" in segment.ip("neighbour")
    [refused] = node.peers(task("web6", INGRESS), node_id="n4", vtep="2001:db8::4")
    await testbed.assign(refused, peer)
    assert "10.0.9.5 dev br0 lladdr 02:66:c0:00:02:02" in segment.ip("neighbour")
    testbed.failures.remove("network ingress")
    await testbed.remove(refused)
    assert segment.snapshot() == with_peer
    await testbed.remove(peer)
    assert segment.snapshot() == alone

    # A next hop must not be an address that a task can get.
    await testbed.assign(peer)
    await testbed.assign(changed(INGRESS, ipam=[*INGRESS.ipam, {"subnet": "192.0.2.0/24", "gateway": "192.0.2.1"}]))
    assert "default via 248.0.0.1" in segment.ip("route show table all")


@in_testbed
async def test_tasks_follow_the_mtu_the_mac_and_the_address_of_their_node(testbed):
    node, other = await testbed.node(changed(APP, keeps_ipv6=True), BACK), await testbed.node()
    web, _ = await node.run(task("web5", APP, BACK)), await other.run(task("web6", APP))
    node.overlay.wan.reach_changed = Mock()
    testbed.outside.listen()
    # TCP's headers with timestamps take 52 bytes over IPv4, and 72 over IPv6.
    for mtu, of_tasks, sizes in ((1300, [1280, 1250], [1198, 1178]), (1500, [1450, 1450], [1398, 1378])):
        node.ip(f"link set lan0 mtu {mtu}")
        await asyncio.sleep(1)
        assert [web.links()[name].mtu for name in ("eth0", "eth1")] == of_tasks
        assert {node.segment(APP).links()[name].mtu for name in ("br0", "vxlan0", "tweb5")} == {of_tasks[0]}
        clients = [web.connect(address).client for address in ("10.0.1.6", "fd00:1::6")]
        assert [client.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) for client in clients] == sizes
    assert node.overlay.wan.reach_changed.call_count == 2
    assert "flota-mss" not in node.segment(APP).nft("list tables")

    assert web.reaches(OUTSIDE) == web.reaches(OUTSIDE6) == "outside"
    await testbed.assign(changed(web.peers[0], node_mac_suffix=7))
    assert node.segment(BACK).links()["br0"].mac == "02:66:00:00:00:07"
    await until(lambda: web.ip("neighbour show 10.0.1.1; neighbour show fd00:1::1").count("02:66:00:00:00:07") == 2)
    assert "10.0.1.6 " in node.segment(APP).ip("neighbour show nud permanent")

    await node.overlay.enroll("n1", "192.0.2.11", 4789)
    await testbed.assign(changed(web.peers[0], vtep="192.0.2.11"))
    assert node.overlay.listen_address == "0.0.0.0"
    node.ip("address add 192.0.2.11/32 dev lan0")
    await asyncio.sleep(2)
    assert "local 192.0.2.11 " in node.segment(APP).ip("link show vxlan0", "-details")
    assert "to 192.0.2.11" in node.nft("list chain inet flota prerouting")
    assert (web.reaches("10.0.1.6"), node.overlay.wan.reach_changed.call_count) == ("web6", 3)


@in_testbed
async def test_a_node_moves_to_ipv6_and_its_tasks_keep_their_ipv6_addresses_at_any_mtu(testbed):
    node = await testbed.node(APP)
    web = await node.run(task("web5", APP))
    assert not node.overlay.view().ipv4_only
    node.ip("link set lan0 mtu 1300")
    await node.overlay.enroll("n1", "2001:db8::1", 4789)
    await node.settle()
    assert "local 2001:db8::1 " in node.segment(APP).ip("link show vxlan0 up", "-details")
    assert (web.links()["eth0"].mtu, web.addresses("eth0")) == (1280, {"10.0.1.5", "fd00:1::5"})
    late = await node.run(task("web6", APP))
    assert (late.addresses("eth0"), "eth1" in late.links(), node.overlay.view().ipv4_only) == (
        {"10.0.1.6"},
        True,
        {"app"},
    )


@in_testbed
async def test_tasks_stay_connected_while_their_network_grows_and_is_renumbered(testbed):
    node, second = await testbed.node(APP, BACK), network(4, "app", ipv6=False)
    old, segment = await node.run(task("web5", APP, BACK)), node.segment(APP)
    old.ip("route add 10.8.0.0/16 dev eth0 src 10.0.1.5; route add 10.9.0.0/16 dev eth0 proto static")
    own = {"10.8.0.0/16": "eth0", "10.9.0.0/16": "eth0", "10.0.2.0/24": "eth1"}
    await testbed.assign(changed(APP, ipam=[*APP.ipam, *second.ipam]))
    new = await node.run(changed(task("web6"), networks=[*task("web6", BACK).networks, *task("web6", second).networks]))
    assert old.routes() == {"default": "10.0.1.1", "10.0.1.0/24": "eth0", "10.0.4.0/24": "eth0", **own}
    assert old.reaches("10.0.4.6") == "web6"

    renumbered = changed(APP, ipam=[*second.ipam, APP.ipam[1]], renumbering=1)
    await testbed.assign(changed(renumbered, retired={"subnets": ["10.0.1.0/24"], "in_use": ["10.0.1.4/31"]}))
    late = await node.run(task("web4", APP))
    assert late.routes() == {"default": "10.0.4.1", "10.0.1.4/31": "eth0", "10.0.4.0/24": "eth0"}
    assert old.routes() == late.routes() | own
    assert (segment.addresses("br0"), segment.addresses("lo")) == ({"10.0.4.1", "fd00:1::1"}, {"127.0.0.1", "::1"})
    testbed.outside.listen()
    assert (new.reaches("10.0.1.5"), old.reaches(OUTSIDE)) == ("web5", "outside")
    await testbed.assign(renumbered)
    assert new.routes() == {"default": "10.0.2.1", "10.0.2.0/24": "eth0", "10.0.4.0/24": "eth1"}
    assert [prefix for prefix, link in segment.routes().items() if link == "br0"] == ["10.0.4.0/24"]


@in_testbed
async def test_a_former_gateway_stays_while_the_reverse_proxy_has_a_connection_from_it(testbed):
    node = await testbed.node(INGRESS)
    await node.run(task("web5", INGRESS))
    segment, always = node.segment(INGRESS), {"127.0.0.1", "::1", "169.254.191.1"}
    assert segment.connect("10.0.9.5").client.getsockname()[0] == "169.254.191.1"
    older = segment.socket()
    older.bind(("10.0.9.1", 0))
    older.connect(("10.0.9.5", 80))
    retired = {"subnets": ["10.0.9.0/24"], "in_use": ["10.0.9.5/32"]}
    await testbed.assign(changed(INGRESS, ipam=network(8, "").ipam[:1], renumbering=1, retired=retired))
    assert segment.addresses("lo") == {"10.0.9.1", *always}
    older.close()
    await asyncio.sleep(75)
    assert segment.addresses("lo") == always


@in_testbed
async def test_a_node_keeps_its_mac_when_a_task_is_removed_and_a_gone_peer_leaves_no_entry(testbed):
    node = await testbed.node(BACK)
    await node.run(task("web5", BACK), node_mac_suffix=7)
    segment = node.segment(BACK)

    def forwarding_table():
        with segment.entered(), RouteSocket() as kernel:
            entries = kernel.neighbours(socket.AF_BRIDGE)
        macs = ((entry.attributes["NDA_LLADDR"], entry.fields["ifindex"]) for entry in entries)
        return {(mac, index) for mac, index in macs if mac.startswith("02:66")}

    before = forwarding_table()
    for suffix in (8, 7):
        peers = node.peers(task("far9", BACK), node_id="n9", vtep="192.0.2.9", node_mac_suffix=suffix)
        await testbed.assign(*peers)
        await testbed.remove(*peers)
        assert forwarding_table() == before
    await testbed.remove(*node.peers(task("web5", BACK)))
    assert segment.links()["br0"].mac == "02:66:00:00:00:07"
