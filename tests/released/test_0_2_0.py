"""The state that release 0.2.0 stored loads completely."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from flota.v1.control_pb2 import GetClusterRequest, ListServicesRequest
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS
from tests.released import disks
from tests.released.checks import EVERYWHERE, routed, rows, services

pytestmark = [
    pytest.mark.xdist_group("released-3"),
    pytest.mark.timeout(600),
    pytest.mark.needs("root", "haproxy", "restic"),
]
FILES = disks.HERE / "0.2.0"
PAGE, ROW = "built-by-4063426\n", "row-of-4063426\n"
# The stored backup target has this path.
NAS = Path("/var/tmp/rel3-nas")


@pytest.fixture(scope="module")
def upgraded():
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("PATH", str(Path(TOOLS["haproxy"]).parent), prepend=":")
        with disks.boot("0.2.0") as lab, LabSwarm(lab) as swarm:
            subprocess.run(["tar", "-C", NAS.parent, "-xJf", FILES / "nas.tar.xz"], check=True)
            try:
                wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
                for name, count in (("site", 2), ("db", 1), ("shop_page", 1)):
                    wait_until(lambda n=name, c=count: swarm.runs(n, c), f"{name} runs", 120, step=0.2)
                yield lab
            finally:
                shutil.rmtree(NAS)


def serves_site(node):
    return routed(node.address, "site.lan", str(FILES / "internal-root.pem")) == PAGE


def test_the_route_serves_the_built_image_under_the_same_root(upgraded):
    wait_until(lambda: serves_site(upgraded.nodes["w1"]), "site.lan answers over HTTPS", step=0.5)


def test_settings_schedule_stack_notifier_and_user_are_kept(upgraded):
    m1 = upgraded.nodes["m1"]
    assert json.loads(m1.flota("node", "inspect", "w1", "--format", "{{json .Spec.Labels}}")) == {"disk": "ssd"}
    with LabSwarm(upgraded) as swarm:
        listed = swarm.control().ListServices(ListServicesRequest(), timeout=30).services
        cluster = swarm.control().GetCluster(GetClusterRequest(), timeout=30).cluster
    specs = {service.spec.annotations.name: service.spec for service in listed}
    assert (specs["site"].autoscale.min_replicas, specs["site"].autoscale.max_replicas) == (2, 4)
    assert "Europe/Madrid" in str(specs["yearly"])
    assert "198.19.203.250/32" in str(cluster.spec)
    assert any("manual-1" in run and "succeeded" in run.lower() for run in rows(m1, "service", "runs", "yearly"))
    assert rows(m1, "stack", "history", "-q", "shop") == ["1", "2"]
    assert m1.flota("stack", "history", "shop").count("converged") == 2
    assert "hook" in m1.flota("notify", "ls")
    assert {"deployer", "operator", "shop"} <= set(m1.flota("user", "ls").split())


def test_the_volume_has_its_data_its_copy_and_a_backup_that_restores(upgraded):
    m1 = upgraded.nodes["m1"]
    assert (upgraded.nodes["w1"].disk / "flota/volumes/dbdata/_data/row").read_text() == ROW
    copies = [
        file for name in ("m1", "m2", "m3") for file in upgraded.nodes[name].disk.glob("flota/volumes/*/_data/row")
    ]
    assert [file.read_text() for file in copies] == [ROW]
    m1.flota("volume", "backup", "restore", "--from", "nas", "--node", "m1", "dbdata", "restored")
    assert (m1.disk / "flota/volumes/restored/_data/row").read_text() == ROW


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(FILES / "swarm.backup"))
    assert set(services(m1)) == {"db", "shop_page", "site", "yearly"}
    assert rows(m1, "stack", "history", "-q", "shop") == ["1", "2"]
    assert "deployer" in m1.flota("user", "ls")
