"""The state of release 0.10.0 loads completely."""

import pytest

from flota.specs.features import OLDEST_LEVEL
from flota.v1.control_pb2 import GetClusterRequest
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import EVERYWHERE, containers, rows, services, wait_for_page

pytestmark = [pytest.mark.xdist_group("released-11"), pytest.mark.timeout(600), pytest.mark.needs("root")]
PAGE = "word-of-666d1e6"
SERVICES = {"shop_db": "1/1", "shop_web": "4/4"}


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


def test_the_level_is_migrated_and_the_published_port_keeps_bypassing_firewalls(upgraded):
    with LabSwarm(upgraded) as swarm:
        cluster = swarm.control().GetCluster(GetClusterRequest(), timeout=30).cluster
    assert cluster.feature_level == OLDEST_LEVEL
    assert [(one.owner, one.first, one.last) for one in cluster.firewall_exemptions.ports] == [("shop", 8080, 8080)]


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(disks.HERE / "0.10.0" / "swarm.backup"))
    assert set(services(m1)) == set(SERVICES)
