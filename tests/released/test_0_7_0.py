"""The state of release 0.7.0 loads completely."""

from pathlib import Path

import pytest

from flota.rpc.backups import read_backup
from flota.v1.store_pb2 import StoreSnapshot
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import EVERYWHERE, rows, services
from tests.released.targets import stored_target

pytestmark = [pytest.mark.xdist_group("released-8"), pytest.mark.timeout(600), pytest.mark.needs("root", "restic")]
FILES = disks.HERE / "0.7.0"
# The stored backup target has this path.
NAS = Path("/var/tmp/rel8-nas")
MEMBERS = ("ring_a", "ring_b", "ring_c")


@pytest.fixture(scope="module")
def upgraded():
    with stored_target("0.7.0", NAS, "second-password"), disks.boot("0.7.0") as lab, LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
        yield lab


def words_in(lab, service, path):
    def read():
        return lab.nodes["m1"].flota("exec", service, "cat", path, check=False).split()

    return wait_until(read, f"{service} has {path}", 120, step=1)


def test_the_quorum_has_the_current_secret_and_a_member_returns_to_the_first(upgraded):
    m1 = upgraded.nodes["m1"]
    assert [words_in(upgraded, name, "/run/secrets/word") for name in MEMBERS] == [["new"]] * 3
    assert rows(m1, "service", "inspect", "--format={{.Spec.Quorum}}", *MEMBERS) == ["ring"] * 3
    m1.flota("service", "update", "--update-monitor=0s", "--secret-add=source=ring_word.1,target=word", "ring_a")
    assert words_in(upgraded, "ring_a", "/run/secrets/word") == ["old"]


def test_the_backups_from_before_and_after_the_change_of_password_are_restored(upgraded):
    m1 = upgraded.nodes["m1"]
    assert words_in(upgraded, "db", "/data/rows") == ["one", "two"]
    restored = []
    for backup in rows(m1, "volume", "backup", "ls", "--quiet", "data"):
        m1.flota("volume", "backup", "restore", "--backup", backup, "--node", "m1", "data", f"from-{backup}")
        restored.append((m1.disk / f"flota/volumes/from-{backup}/_data/rows").read_text().split())
    assert sorted(restored) == [["one"], ["one", "two"]]


def test_the_ended_problem_is_in_the_history():
    """Reads the backup, because a leader deletes an entry after a week."""
    with (FILES / "swarm.backup").open("rb") as file:
        snapshot = StoreSnapshot.FromString(read_backup(file, file.name).snapshot())
    assert "nowhere" in {stored.past_problem.name for stored in snapshot.objects}


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(FILES / "swarm.backup"))
    assert set(services(m1)) == {"db", *MEMBERS}
