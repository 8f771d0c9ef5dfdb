"""The state of release 0.8.0 loads completely."""

import pytest

from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import EVERYWHERE, rows, services, wait_for_page

pytestmark = [pytest.mark.xdist_group("released-9"), pytest.mark.timeout(600), pytest.mark.needs("root")]
FILES = disks.HERE / "0.8.0"
REPLACED = "shop_data.replaced-20270103-034621-b9dp"


@pytest.fixture(scope="module")
def upgraded():
    with disks.boot("0.8.0") as lab, LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
        yield lab


def test_the_imported_volume_keeps_its_owner_and_hard_link(upgraded):
    def read():
        script = "cat /data/rows && stat -c %u:%g /data/rows && test /data/rows -ef /data/twin && echo linked"
        return upgraded.nodes["m1"].flota("exec", "shop_db", "sh", "-c", script, check=False).split()

    assert wait_until(read, "shop_db runs", 120, step=1) == ["second", "999:998", "linked"]


def test_the_state_that_an_import_replaced_is_kept(upgraded):
    listed = rows(upgraded.nodes["m1"], "volume", "ls", "--format={{.Node}} {{.Name}}")
    assert listed == ["w1 shop_data", f"w1 {REPLACED}"]
    assert (upgraded.nodes["w1"].disk / f"flota/volumes/{REPLACED}/_data/rows").read_text() == "first\n"


def test_the_declared_ports_are_kept(upgraded):
    m1 = upgraded.nodes["m1"]
    for service, ports in (("shop_web", "80"), ("shop_db", "none")):
        lines = m1.flota("service", "inspect", "--pretty", service).splitlines()
        assert ["Waits", "For", "Ports:", ports] in [line.split() for line in lines]


def test_a_rollback_skips_the_revision_that_never_became_ready(upgraded):
    m1 = upgraded.nodes["m1"]
    wait_for_page(m1.address, "three\n")
    m1.flota("stack", "rollback", "shop")
    wait_for_page(m1.address, "one\n")


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(FILES / "swarm.backup"))
    assert set(services(m1)) == {"shop_db", "shop_web"}
