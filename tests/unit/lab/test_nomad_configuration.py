"""The Nomad agents of the benchmarks call nothing outside their lab."""

import pytest

from flota.lab import LabNode
from tests.cluster.nomad import AGENT_COMMAND, configuration

SERVER, CLIENT = LabNode("lab", "m1", "198.18.0.11"), LabNode("lab", "w1", "198.18.0.101")
LOCAL_FINGERPRINTERS = {"arch", "cgroup", "cpu", "host", "memory", "network", "nomad", "signal", "storage"}

every_role = pytest.mark.parametrize("node", [SERVER, CLIENT], ids=["server", "client"])


@every_role
def test_no_fingerprinter_calls_a_cloud_consul_or_vault(node: LabNode) -> None:
    options = configuration(node, [SERVER.address])["client"]["options"]
    assert set(options["fingerprint.allowlist"].split(",")) == LOCAL_FINGERPRINTERS


@every_role
def test_an_agent_uses_neither_consul_nor_vault(node: LabNode) -> None:
    agent = configuration(node, [SERVER.address])
    assert agent["consul"] == {"auto_advertise": False, "server_auto_join": False, "client_auto_join": False}
    assert "vault" not in agent


@every_role
def test_an_agent_does_not_check_for_updates(node: LabNode) -> None:
    assert configuration(node, [SERVER.address])["disable_update_check"] is True
    assert "CHECKPOINT_DISABLE=1 exec nomad agent -config" in AGENT_COMMAND


@every_role
def test_an_agent_listens_and_joins_only_in_the_lab(node: LabNode) -> None:
    agent = configuration(node, [SERVER.address])
    assert agent["bind_addr"] == node.address
    assert agent["client"]["servers"] == agent["server"]["server_join"]["retry_join"] == [SERVER.address]
