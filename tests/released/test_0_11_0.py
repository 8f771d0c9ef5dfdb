"""The state of release 0.11.0 loads completely."""

import pytest

from flota.specs.features import OLDEST_LEVEL
from flota.v1.control_pb2 import GetClusterRequest
from flota.v1.types_pb2 import NodeTunnels
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import EVERYWHERE, containers, rows, services, wait_for_page

pytestmark = [pytest.mark.xdist_group("released-12"), pytest.mark.timeout(600), pytest.mark.needs("root")]
PAGE = "web-of-8f9f95b\n"
SERVICES = {"shop_site": "1/1", "shop_store": "1/1", "shop_web": "4/4"}
SAVED = "shop_site.saved-20270108-154237-cffd"


@pytest.fixture(scope="module")
def upgraded():
    with disks.boot("0.11.0") as lab, LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
        for node in lab.nodes.values():
            wait_for_page(node.address, PAGE)
        wait_until(lambda: count_servers(lab) == 6 and services(lab.nodes["m1"]) == SERVICES, "all tasks run", step=1)
        yield lab


def count_servers(lab):
    return sum(map(len, containers(lab).values()))


def stored_rows(lab):
    return lab.nodes["m1"].flota("exec", "shop_web", "wget", "-qO-", "http://store/rows").split()


def test_the_files_in_an_images_volume_outlast_the_boot_and_an_update(upgraded):
    assert stored_rows(upgraded) == ["row-of-8f9f95b"]
    upgraded.nodes["m1"].flota("service", "update", "--quiet", "--force", "shop_store")
    assert stored_rows(upgraded) == ["row-of-8f9f95b"]


def test_the_saved_volume_keeps_its_file(upgraded):
    m1, w1 = upgraded.nodes["m1"], upgraded.nodes["w1"]
    assert f"w1 {SAVED}" in rows(m1, "volume", "ls", "--format={{.Node}} {{.Name}}")
    assert [file.read_text() for file in w1.disk.glob(f"flota/**/{SAVED}/**/upload")] == ["upload-of-8f9f95b\n"]


def test_the_level_is_migrated_the_tunnels_stay_on_and_no_port_bypasses_firewalls(upgraded):
    with LabSwarm(upgraded) as swarm:
        cluster = swarm.control().GetCluster(GetClusterRequest(), timeout=30).cluster
    assert cluster.feature_level == OLDEST_LEVEL
    assert cluster.spec.node_tunnels == NodeTunnels.NODE_TUNNELS_ALWAYS
    assert not cluster.firewall_exemptions.ports


def test_a_deploy_keeps_the_scale_that_the_file_does_not_name(upgraded):
    m1, before = upgraded.nodes["m1"], containers(upgraded)
    m1.flota("stack", "deploy", "-c", str(disks.HERE / "0.11.0" / "compose.yml"), "shop")
    assert (services(m1), containers(upgraded)) == (SERVICES, before)


def test_the_user_keeps_the_prefix_and_the_quota(upgraded):
    listed = rows(
        upgraded.nodes["m1"], "user", "ls", "--format={{.Name}} {{.Role}} {{.Stacks}}; {{.CPUs}}; {{.Memory}}"
    )
    assert listed == ["previews operator pr-*; 0 of 2; 0B of 512MiB"]


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(disks.HERE / "0.11.0" / "swarm.backup"))
    assert set(services(m1)) == set(SERVICES)
