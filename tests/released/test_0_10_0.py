"""The state of release 0.10.0 loads completely, and its daemons run beside current ones. Earlier ones are refused."""

import os
import signal
import sys
from pathlib import Path

import pytest

from flota.lab import layout
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import EVERYWHERE, Visitor, containers, roll, rows, services, wait_for_page

pytestmark = [pytest.mark.xdist_group("released-11"), pytest.mark.timeout(600), pytest.mark.needs("root")]
PAGE = "word-of-666d1e6"
SERVICES = {"shop_db": "1/1", "shop_web": "4/4"}
CURRENT = Path(sys.prefix)


@pytest.fixture(scope="module")
def upgraded():
    with disks.boot("0.10.0") as lab, LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
        for node in lab.nodes.values():
            wait_for_page(node.address, PAGE)
        wait_until(lambda: count_servers(lab) == 5 and services(lab.nodes["m1"]) == SERVICES, "all tasks run", step=1)
        yield lab


def count_servers(lab):
    return sum(map(len, containers(lab).values()))


def install(folder, version):
    environment = disks.release(folder, version)
    disks.give_own_version(folder)
    return environment


def test_the_volumes_keep_their_rows(upgraded):
    m1, w1 = upgraded.nodes["m1"], upgraded.nodes["w1"]
    assert m1.flota("exec", "shop_web", "wget", "-qO-", "http://db/rows").split() == ["row-of-666d1e6"]
    assert "w1 shop_data" in rows(m1, "volume", "ls", "--format={{.Node}} {{.Name}}")
    assert "anonymous-of-666d1e6\n" in [file.read_text() for file in w1.disk.glob("flota/**/rows")]


def test_the_variable_the_sharing_and_the_audit_log_are_kept(upgraded):
    m1 = upgraded.nodes["m1"]
    assert "DB_PASSWORD=password-of-666d1e6" in m1.flota("exec", "shop_web", "env").split()
    assert '"flota.shared-with": "bank"' in m1.flota("service", "inspect", "shop_web")
    assert any("ann" in line.split() and "shop_web" in line for line in rows(m1, "audit"))


def test_all_nodes_go_back_and_forward_again_without_losing_a_request(upgraded, tmp_path):
    # A busy machine may be slow to start a daemon.
    upgraded.nodes["m1"].flota("swarm", "update", "--dispatcher-heartbeat", "10s")
    before = containers(upgraded)
    with Visitor(upgraded, PAGE) as visitor:
        roll(upgraded, ["m2", "m3", "m1", "w1"], install(tmp_path, "0.10.0"))
        assert "is refused" not in upgraded.nodes["m1"].flota("status", check=False)
        roll(upgraded, ["w1", "m2", "m3", "m1"], CURRENT)
    assert visitor.lost == []
    assert visitor.answered > 20
    assert containers(upgraded) == before


def test_nodes_of_0_9_0_are_refused_and_keep_their_tasks(upgraded, tmp_path):
    m1, names = upgraded.nodes["m1"], ("w1", "m2")
    old, before = install(tmp_path, "0.9.0"), containers(upgraded)
    for name in names:
        layout.set_interpreter(upgraded.nodes[name].disk, old / "bin/python")
        os.kill(upgraded.nodes[name].pid, signal.SIGHUP)

    def are_refused():
        status = m1.flota("status", check=False)
        return all(f"node {name} is refused: it runs flota 0.9.0" in status for name in names) and status

    assert "lost" not in wait_until(are_refused, "status names both nodes", 120, step=1)
    listed = rows(m1, "node", "ls", "--format={{.Hostname}} {{.Status}} {{.ManagerStatus}}")
    assert {"m2 Disconnected Unreachable", "w1 Disconnected"} <= set(map(str.strip, listed))
    assert "too old for this swarm" in upgraded.nodes["w1"].flota("info", check=False)
    for name in names:
        upgraded.upgrade(name, CURRENT)
    assert containers(upgraded) == before


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(disks.HERE / "0.10.0" / "swarm.backup"))
    assert set(services(m1)) == set(SERVICES)
