"""The state of release 0.5.0 loads completely."""

import pytest

from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import EVERYWHERE, rows, services, wait_for_page

pytestmark = [pytest.mark.xdist_group("released-6"), pytest.mark.timeout(600), pytest.mark.needs("root")]
ROW = "row-of-80e6eb0 8173\n"


@pytest.fixture(scope="module")
def upgraded():
    with disks.boot("0.5.0") as lab, LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
        yield lab


def wait_for_row(lab, node):
    """Wait until the node's task of shop_app gets the row by both names of the database."""
    m1 = lab.nodes["m1"]

    def fetched():
        tasks = rows(m1, "service", "ps", "-q", "--filter=desired-state=running", f"--filter=node={node}", "shop_app")
        command = "timeout", "5", "wget", "-qO-", "http://database/row", "http://db/row"
        return [m1.flota("exec", task, *command, check=False) for task in tasks]

    wait_until(lambda: fetched() == [ROW * 2], f"the task on {node} gets the row", 120, step=2)


def test_the_leased_volume_is_served_on_the_encrypted_network(upgraded):
    for node in upgraded.nodes:
        wait_for_row(upgraded, node)


def test_a_rollback_skips_the_failed_versions(upgraded):
    m1 = upgraded.nodes["m1"]
    assert m1.flota("service", "inspect", "web", "--format", "{{.UpdateStatus.State}}").strip() == "paused"
    m1.flota("service", "rollback", "--quiet", "web")
    assert services(m1)["web"] == "3/3"
    wait_for_page(m1.address, "v1\n")


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(disks.HERE / "0.5.0" / "swarm.backup"))
    assert set(services(m1)) == {"shop_app", "shop_db", "web"}
