"""What keeps NAT running while the node's ruleset is flushed, in the real kernel."""

from contextlib import closing

import pytest

from flota.overlay.firewall import nat_hooks
from tests.unit.overlay.testbed import in_testbed


@pytest.mark.parametrize(
    ("version", "has_ipv6", "families"), [("1.1.0", True, ["ip", "ip6"]), ("1.1.0", False, ["ip"]), ("1.0.9", True, [])]
)
@in_testbed
async def test_a_table_outlasts_a_flush_where_nft_can_list_it(testbed, monkeypatch, version, has_ipv6, families):
    monkeypatch.setattr(nat_hooks.libnftables, "listed", lambda _: [{"metainfo": {"version": version}}])
    with testbed.outside.entered(), closing(nat_hooks.hold(has_ipv6=has_ipv6)):
        testbed.outside.nft("flush ruleset")
        assert [line.split()[1] for line in testbed.outside.nft("list tables").splitlines()] == families
