"""`flota doctor`, `flota node add`, the daemon's defaults and the manual agree on the ports of a node."""

import re
from pathlib import Path

import pytest

from flota.admin.doctor import machine
from flota.admin.provisioning import checks
from flota.admin.provisioning.facts import Facts
from flota.manager.cluster.bootstrap import DEFAULT_DATA_PATH_PORT
from flota.node.addresses import DEFAULT_PORT
from flota.node.options import DaemonOptions
from flota.specs.networks import own_ports
from flota.specs.networks.own_ports import OWN_PORTS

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
