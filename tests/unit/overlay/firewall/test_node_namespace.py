"""Restoring the rules of the node's namespace, with a fake kernel."""

from unittest.mock import Mock

from flota.overlay.firewall import node_namespace
from flota.specs.networks.node_reach import tunnel_address_of


def test_a_conntrack_failure_does_not_hide_a_reload_and_is_retried(tmp_path, monkeypatch):
    load, delete = Mock(return_value="rules"), Mock(side_effect=[None, TimeoutError, None])
    monkeypatch.setattr(node_namespace.libnftables, "load", load)
    monkeypatch.setattr(node_namespace.conntrack, "sweep", delete)
    monkeypatch.setattr(node_namespace, "nat_hooks", Mock())
    monkeypatch.setattr(node_namespace, "Router", Mock())
    peers = {tunnel_address_of("peer")}
    node = node_namespace.NodeNamespace(tmp_path, Mock(port=4789, has_ipv6=False, lookalikes=set()))
    node.make()
    node.admit({1}, peers)

    load.return_value = "flushed"
    assert node.repair_rules()
    node.repair(Mock(), {})
    node.repair(Mock(), {})
    assert delete.call_count == 3
