"""`flota doctor`, `flota node add`, the daemon's defaults and the manual agree on the ports of a node."""

import json
import re
from pathlib import Path

import pytest

from flota.admin.doctor import machine
from flota.admin.doctor.firewall import firewall
from flota.admin.provisioning import checks, network_test
from flota.admin.provisioning.facts import Facts
from flota.manager.cluster.bootstrap import DEFAULT_DATA_PATH_PORT
from flota.node.addresses import DEFAULT_PORT
from flota.node.options import DaemonOptions
from flota.specs.networks import own_ports
from flota.specs.networks.own_ports import OWN_PORTS
from flota.v1.objects_pb2 import Cluster, Node
from flota.v1.types_pb2 import NodeTunnels

MANUAL = Path(__file__).parents[3] / "docs/reference/configuration.md"
OWN = {(own.protocol, port) for own in OWN_PORTS for port in own.numbers}
# A machine on which other programs have every port.
EVERY_PORT = frozenset((protocol, port) for protocol in ("tcp", "udp") for port in range(1, 65536))


def test_the_manual_lists_exactly_these_ports():
    listed = set()
    for cell in re.findall(r"^\| ([^|]+/(?:tcp|udp)) \|", MANUAL.read_text(), re.MULTILINE):
        for first, last in re.findall(r"(\d+)(?:-(\d+))?", cell):
            listed |= {(cell[-3:], port) for port in range(int(first), int(last or first) + 1)}
    # Docker's API listens only on request.
    assert listed - {("tcp", 2376)} == OWN


def test_they_are_the_daemons_defaults():
    assert [*own_ports.MANAGERS.numbers, *own_ports.VXLAN.numbers] == [DEFAULT_PORT, DEFAULT_DATA_PATH_PORT]
    assert DaemonOptions.manager_metrics.endswith(f":{own_ports.MANAGER_METRICS.numbers[0]}")
    assert DaemonOptions.worker_metrics.endswith(f":{own_ports.WORKER_METRICS.numbers[0]}")


def test_the_doctor_warns_of_exactly_these_ports(tmp_path, monkeypatch):
    (tmp_path / "proc/net").mkdir(parents=True)
    for protocol, state in (("tcp", "0A"), ("udp", "07")):
        sockets = "".join(f"0: 00000000:{port:04X} 00000000:0000 {state}\n" for port in range(1, 65536))
        (tmp_path / "proc/net" / protocol).write_text(f"header\n{sockets}")
    monkeypatch.setattr(machine, "holder", lambda *_: "other 7")
    warned = {one.what.split()[0] for one in machine.ports(machine.Machine(tmp_path))}
    assert warned == {f"{port}/{protocol}" for protocol, port in OWN}


@pytest.mark.parametrize(
    ("is_manager", "daemon_state", "left_out"),
    [
        (True, "", []),
        # A worker needs no port of a manager.
        (False, "", [2377, 9323]),
        # The machine's own daemon has the worker's metrics port.
        (True, "inactive", [9324]),
    ],
)
def test_node_add_warns_of_those_that_the_node_needs(is_manager, daemon_state, left_out):
    text = "\n".join(checks.warnings(Facts(listening=EVERY_PORT, state=daemon_state), is_manager, []))
    warned = {(protocol.lower(), int(port)) for protocol, port in re.findall(r"(\w+) port (\d+) is taken", text)}
    assert warned == OWN - {("tcp", port) for port in left_out}


IN_TUNNELS = {51820, 51821, 51822}
PLAIN = {7946, *range(7954, 7962), 4789, 51820, 51821}


def advised_by_the_doctor(state, **known):
    closed = "-P INPUT DROP\n-N ufw-user-input\n"
    here = machine.Machine(state, state, run=lambda command: (int(command[0] != "iptables"), closed), **known)
    spans = re.findall(r"to any port (\d+):?(\d*)", " ".join(found.advice for found in firewall(here)))
    return {port for first, last in spans for port in range(int(first), int(last or first) + 1)}


@pytest.mark.parametrize(
    ("policy", "site", "expected"),
    [
        ("ALWAYS", "10.0.0", IN_TUNNELS),
        ("OFF", "10.0.0", PLAIN),
        ("UNSPECIFIED", "203.0.113", PLAIN),
        ("REQUIRED", "10.0.0", PLAIN),
        ("REQUIRED", "203.0.113", IN_TUNNELS),
    ],
)
async def test_the_doctor_and_node_add_open_the_same_ports(tmp_path, monkeypatch, policy, site, expected):
    policy = NodeTunnels.Value(f"NODE_TUNNELS_{policy}")
    (tmp_path / "node.json").write_text(json.dumps({"dataPathAddress": f"{site}.1"}))
    assert advised_by_the_doctor(tmp_path, in_swarm=True, peers=[f"{site}.2"], node_tunnels=policy) == expected

    async def swarm(_):
        return Cluster(spec={"node_tunnels": policy}), [Node(status={"address": f"{site}.1"})]

    monkeypatch.setattr(network_test, "_swarm", swarm)
    monkeypatch.setattr(network_test, "own_addresses", lambda _: {4: f"{site}.2"})
    new = network_test.Outsider(destination="new", facts=Facts(), is_manager=False)
    assert {one.port for one in await network_test.needed_ports(None, [new])} == expected


def test_without_the_setting_the_doctor_goes_by_the_default_or_the_devices(tmp_path):
    assert advised_by_the_doctor(tmp_path) == IN_TUNNELS
    assert advised_by_the_doctor(tmp_path, in_swarm=True) == PLAIN
    (tmp_path / "proc/net").mkdir(parents=True)
    (tmp_path / "proc/net/dev").write_text("fl-wg_012345678: 0 0\n")
    assert advised_by_the_doctor(tmp_path, in_swarm=True) == IN_TUNNELS
