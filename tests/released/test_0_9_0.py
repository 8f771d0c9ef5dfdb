"""The state of release 0.9.0 loads completely."""

from pathlib import Path

import pytest

from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS
from tests.released import disks
from tests.released.checks import EVERYWHERE, routed, rows, services

pytestmark = [pytest.mark.xdist_group("released-10"), pytest.mark.timeout(600), pytest.mark.needs("root", "haproxy")]
FILES = disks.HERE / "0.9.0"
SERVICES = {"shop_app", "shop_db", "site"}


@pytest.fixture(scope="module")
def upgraded():
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("PATH", str(Path(TOOLS["haproxy"]).parent), prepend=":")
        with disks.boot("0.9.0") as lab, LabSwarm(lab) as swarm:
            wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
            yield lab


def test_the_volume_keeps_its_row_and_its_home(upgraded):
    m1 = upgraded.nodes["m1"]
    row = wait_until(lambda: m1.flota("exec", "shop_db", "cat", "/data/rows", check=False), "shop_db runs", 120, step=1)
    assert row.split() == ["row-of-882274b"]
    assert rows(m1, "volume", "ls", "--format={{.Node}} {{.Name}}") == ["w1 shop_data"]


def test_the_route_serves_under_the_same_root(upgraded):
    address, root = upgraded.nodes["w1"].address, str(FILES / "internal-root.pem")
    wait_until(lambda: routed(address, "site.lan", root) == "site\n", "site.lan answers over HTTPS", step=0.5)


def test_a_rollback_brings_back_the_version_that_listened(upgraded):
    m1 = upgraded.nodes["m1"]
    m1.flota("stack", "rollback", "shop")
    assert m1.flota("exec", "shop_db", "wget", "-qO-", "http://app:3000/").split() == ["one"]


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(FILES / "swarm.backup"))
    assert set(services(m1)) == SERVICES
