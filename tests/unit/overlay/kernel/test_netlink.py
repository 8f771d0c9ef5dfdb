"""Batches of netlink requests, in the real kernel."""

import pytest

from flota.overlay.errors import KernelRefused
from flota.overlay.kernel.links import address_on, mark_rule, mark_rule_removal
from flota.overlay.kernel.netlink import RouteSocket
from flota.overlay.kernel.node_ranges import read_ranges
from tests.unit.overlay.testbed import in_testbed


@in_testbed
async def test_all_requests_of_a_batch_are_tried_and_the_first_error_is_raised(testbed):
    valid = [address_on(1, f"10.1.{n // 256}.{n % 256}/32", "lo") for n in range(1000)]
    with RouteSocket() as routes:
        for refused in ([3, 4, 998], [0], [500], [999]):
            with pytest.raises(KernelRefused, match=f"<{refused[0]}>"):
                routes.send(address_on(99, "10.2.0.1/32", f"<{n}>") if n in refused else valid[n] for n in range(1000))
            assert len(routes.addresses(1)) == (997 if len(refused) > 1 else 1000)


@in_testbed
async def test_adding_and_removing_a_mark_rule_is_idempotent(testbed):
    node = await testbed.machine()
    with RouteSocket() as routes:
        for request, count in ((mark_rule, 1), (mark_rule_removal, 0)):
            routes.send(request(0x105, version) for version in (4, 6, 4, 6))
            assert [node.ip("rule", version).count("fwmark 0x105") for version in ("-4", "-6")] == [count] * 2


@in_testbed
async def test_a_nodes_ranges_are_its_subnets_routes_and_gateways_without_flotas(testbed):
    node = await testbed.machine()
    node.ip("link add fl-app up type bridge; address add 10.1.0.1/24 dev fl-app; route add blackhole 10.2.0.0/16")
    node.ip(
        "route add 10.3.0.0/16 via 10.4.0.1 dev lan0 onlink table 7; address add 10.5.0.1/24 dev lan0 noprefixroute"
    )
    assert read_ranges() == ["10.3.0.0/16", "10.4.0.1/32", "10.5.0.0/24", "192.0.2.0/24", "2001:db8::/64"]
