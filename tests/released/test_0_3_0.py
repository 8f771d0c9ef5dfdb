"""The state of release 0.3.0 loads completely."""

from pathlib import Path

import pytest

from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import EVERYWHERE, containers, page, rows, services, wait_for_page
from tests.released.targets import stored_target

pytestmark = [pytest.mark.xdist_group("released-4"), pytest.mark.timeout(600), pytest.mark.needs("root", "restic")]
FILES = disks.HERE / "0.3.0"
# The stored backup target has this path.
NAS = Path("/var/tmp/rel4-nas")
RUNNING = {"everywhere": 4, "shop_db": 1, "shop_other": 1, "shop_web": 2}


@pytest.fixture(scope="module")
def upgraded():
    with stored_target("0.3.0", NAS, "password-of-04227a8"), disks.boot("0.3.0") as lab, LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
        # The store still lists the tasks from before the shutdown as running, so count the processes first.
        wait_until(lambda: sum(map(len, containers(lab).values())) == 3, "the web servers run", 120, step=1)
        for name, count in RUNNING.items():
            wait_until(lambda n=name, c=count: swarm.runs(n, c), f"{name} runs", 120, step=0.2)
        yield lab


def stored_row(lab):
    return (lab.nodes["w1"].disk / "flota/volumes/shop_data/_data/row").read_text()


def test_tasks_of_every_kind_and_the_log_of_a_removed_service_are_kept(upgraded):
    m1 = upgraded.nodes["m1"]
    expected = {"everywhere": "4/4", "once": "0/0 (2/2 completed)", "nowhere": "0/1", "shop_web": "2/2"}
    wait_until(lambda: expected.items() <= services(m1).items(), "the services have their tasks", step=1)
    assert "no suitable node" in m1.flota("service", "ps", "--no-trunc", "nowhere")
    assert len(rows(m1, "service", "ps", "-q", "once")) == 2
    assert any("manual-1" in run and "succeeded" in run.lower() for run in rows(m1, "service", "runs", "yearly"))
    assert "logged-by-04227a8" in m1.flota("logs", "gone")


def test_the_generated_secret_and_the_network_policy_are_kept(upgraded):
    m1, row = upgraded.nodes["m1"], stored_row(upgraded)
    assert row.split() == ["row-of-04227a8", m1.flota("exec", "shop_db", "sh", "-c", "echo $PASSWORD").strip()]
    fetch = ("timeout", "3", "wget", "-Y", "off", "-qO-", "http://db/row")
    wait_until(lambda: m1.flota("exec", "shop_web.1", *fetch, check=False) == row, "shop_web reaches db", step=1)
    # The name resolves, so only the policy can stop the request.
    script = f"nslookup -type=a db. >/dev/null && echo resolved; {' '.join(fetch)} || echo blocked"
    assert m1.flota("exec", "shop_other", "sh", "-c", script).split() == ["resolved", "blocked"]


def test_the_target_has_a_verified_backup_of_the_volume_and_a_backup_of_the_swarm(upgraded):
    m1 = upgraded.nodes["m1"]
    verified = dict(row.split("=") for row in rows(m1, "volume", "backup", "ls", "--format={{.Volume}}={{.Verified}}"))
    assert " ago" in verified["shop_data"]
    # The target's daily backup of the swarm is overdue, so a second one may exist already.
    assert "d40fe059" in rows(m1, "backup", "ls", "--from", "nas", "-q")
    m1.flota("volume", "backup", "restore", "--from", "nas", "--node", "m1", "shop_data", "restored")
    assert (m1.disk / "flota/volumes/restored/_data/row").read_text() == stored_row(upgraded)


def test_the_paused_update_is_rolled_back(upgraded):
    m1 = upgraded.nodes["m1"]
    assert m1.flota("service", "inspect", "half", "--format", "{{.UpdateStatus.State}}").strip() == "paused"
    m1.flota("service", "rollback", "--quiet", "half")
    assert services(m1)["half"] == "3/3"


def test_the_stack_is_rolled_back_to_its_first_revision(upgraded):
    m1, row = upgraded.nodes["m1"], stored_row(upgraded)
    assert rows(m1, "stack", "history", "-q", "shop") == ["1", "2"]
    assert m1.flota("stack", "history", "shop").count("converged") == 2
    wait_for_page(m1.address, "second\n")
    m1.flota("stack", "rollback", "shop")
    assert {page(node.address) for node in upgraded.nodes.values()} == {"first\n"}
    assert m1.flota("exec", "shop_db", "sh", "-c", "echo $PASSWORD").strip() == row.split()[1]


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(FILES / "swarm.backup"))
    assert set(services(m1)) == {*RUNNING, "half", "nowhere", "once", "yearly"}
    assert rows(m1, "stack", "history", "-q", "shop") == ["1", "2"]
