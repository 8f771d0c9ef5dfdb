"""The state of release 0.6.0 loads completely."""

import subprocess

import pytest

from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import EVERYWHERE, services, wait_for_page

pytestmark = [pytest.mark.xdist_group("released-7"), pytest.mark.timeout(600), pytest.mark.needs("root")]


@pytest.fixture(scope="module")
def upgraded():
    with disks.boot("0.6.0") as lab, LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
        yield lab


def stored_rows(lab, service="db"):
    def read():
        return lab.nodes["m1"].flota("exec", service, "cat", "/data/rows", check=False).split()

    return wait_until(read, f"{service} has rows", 120, step=1)


def write_and_await_copy(lab, row):
    """Append a row at the volume's home, m2, and wait until another node has it on its disk."""
    stored_rows(lab)
    lab.nodes["m1"].flota("exec", "db", "sh", "-c", f"echo {row} >>/data/rows")
    others = " ".join(f"{lab.nodes[name].disk}/flota/volumes/*/_data/rows" for name in ("m1", "m3", "w1"))
    search = ["sh", "-c", f"grep -qsx {row} {others}"]
    wait_until(lambda: subprocess.call(search) == 0, f"the copy has the row {row}", 120, step=0.5)


def test_the_volume_has_its_rows_and_new_ones_reach_its_copy(upgraded):
    assert stored_rows(upgraded) == ["first", "second"]
    write_and_await_copy(upgraded, "third")


def test_the_diverged_state_can_be_mounted(upgraded):
    options = "--name=reader", "--init", "--constraint=node.hostname==w1", "--mount=source=data.diverged-2,target=/data"
    upgraded.nodes["m1"].flota("service", "create", "--detach", *options, "busybox", "sleep", "1000")
    assert stored_rows(upgraded, "reader") == ["first", "second", "only-on-w1"]


def test_a_rollback_restores_the_secret_that_the_port_range_serves(upgraded):
    m1 = upgraded.nodes["m1"]
    wait_for_page(m1.address, "new\n", 9050, "word")
    m1.flota("stack", "rollback", "shop")
    wait_for_page(m1.address, "old\n", 9050, "word")


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(disks.HERE / "0.6.0" / "swarm.backup"))
    assert set(services(m1)) == {"db", "shop_web"}
