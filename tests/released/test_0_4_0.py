"""The state of release 0.4.0 loads completely."""

import pytest

from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import EVERYWHERE, containers, page, rows, services, wait_for_page

pytestmark = [pytest.mark.xdist_group("released-5"), pytest.mark.timeout(600), pytest.mark.needs("root")]
RUNNING = {"peers": 3, "shop_db": 1, "shop_web": 2}


@pytest.fixture(scope="module")
def upgraded():
    with disks.boot("0.4.0") as lab, LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
        # The store still lists the tasks from before the shutdown as running, so count the processes first.
        wait_until(lambda: sum(map(len, containers(lab).values())) == 2, "the web servers run", 120, step=1)
        for name, count in RUNNING.items():
            wait_until(lambda n=name, c=count: swarm.runs(n, c), f"{name} runs", 120, step=0.2)
        yield lab


def lines(lab, task, path):
    return lab.nodes["m1"].flota("exec", task, "cat", path, check=False).split()


@pytest.mark.parametrize("slot", [1, 2, 3])
def test_a_slot_starts_on_its_own_volume(upgraded, slot):
    expected = [f"start-{slot}"] * 2
    wait_until(lambda: lines(upgraded, f"peers.{slot}", "/d/starts")[:2] == expected, "both starts are there", step=1)


def test_failed_and_blocked_rollouts_are_kept(upgraded):
    m1 = upgraded.nodes["m1"]
    assert m1.flota("service", "inspect", "half", "--format", "{{.UpdateStatus.State}}").strip() == "paused"
    m1.flota("service", "rollback", "--quiet", "half")
    assert {"half": "3/3", "nowhere": "0/1"}.items() <= services(m1).items()


def test_a_rollback_restores_the_shipped_files_and_runs_no_job_again(upgraded):
    m1 = upgraded.nodes["m1"]
    wait_for_page(m1.address, "second\n")
    m1.flota("stack", "rollback", "shop")
    assert {page(node.address) for node in upgraded.nodes.values()} == {"first\n"}
    assert lines(upgraded, "shop_db", "/data/log") == ["migrated-by-b2f4fab"]


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(disks.HERE / "0.4.0" / "swarm.backup"))
    assert set(services(m1)) == {*RUNNING, "half", "nowhere", "shop_migrate"}
    assert rows(m1, "stack", "history", "-q", "shop") == ["1", "2"]
