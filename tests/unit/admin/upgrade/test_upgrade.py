"""The output and exit status of `flota upgrade`. test_upgrade_plan.py tests its decisions."""

import copy
import subprocess
import sys
from pathlib import Path

import pytest

from flota.admin.packaging import sources
from flota.admin.upgrade import plan as upgrade_plan
from flota.admin.upgrade import run as upgrade_run
from flota.cli.commands import upgrade
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.v1.upgrades_pb2 import Package, Upgrade
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon
from tests.unit.debs import deb


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(upgrade_plan, "SETTLED_SECONDS", 0.0)
    monkeypatch.setattr(upgrade_run, "_PAUSE", 0.01)
    monkeypatch.setattr(upgrade, "_BACKUPS", tmp_path / "backups")
    monkeypatch.setattr(upgrade, "_USER_BACKUPS", tmp_path / "backups")
    (tmp_path / "clone/flota").mkdir(parents=True)
    (tmp_path / "clone/flota/code.py").touch()
    monkeypatch.setattr(sources, "FLOTA", tmp_path / "clone/flota")


def in_clone(script: str) -> None:
    commit = 'commit() { echo $1 >flota/code.py; git add .; git -c user.name=a -c user.email=a@b commit -qm "$@"; }'
    subprocess.run(["sh", "-ec", f"{commit}; {script}"], cwd=sources.FLOTA.parent, check=True, capture_output=True)


def report_own_sources(swarm: Daemon) -> None:
    swarm.upgrades.leftovers[swarm.cluster.own_id] = {"sources": sources.own_sources()}


@pytest.mark.parametrize(
    ("change", "outcome"),
    [
        # The same files are the same build, whatever their commit.
        ("touch README; commit second", "same"),
        ("rm -rf .git", "same"),
        # A clone that has the node's commit is newer, whatever its clock said.
        ("export GIT_COMMITTER_DATE=2001-01-01T00:00:00; commit third", "newer"),
        ("echo edit >flota/code.py", "newer"),
        # A clone without that commit is older, also with changes of its own.
        ("git checkout HEAD~", "older"),
        ("rm -rf .git; git init; commit other", "older"),
        # After a rewrite of the history, and without git, the later sources are newer.
        ("commit amended --amend", "newer"),
        ("rm -rf .git; echo edit >flota/code.py; touch -d tomorrow flota/code.py", "newer"),
        ("rm -rf .git; echo edit >flota/code.py; touch -d 2001-01-01 flota/code.py", "older"),
    ],
)
def test_another_build_of_the_same_release_is_installed_unless_it_is_older(
    swarm: Daemon, flota: Flota, made_packages: list[str], change: str, outcome: str
) -> None:
    in_clone("git init; commit first; commit second")
    swarm.upgrades.running["m1"] = "3.0"
    report_own_sources(swarm)
    in_clone(change)
    done = flota("upgrade")
    if outcome == "older":
        assert (done.status, swarm.upgrades.running["m1"]) == (1, "3.0")
        done = flota("upgrade", *done.err.split()[-2:])
    assert done.status == 0, done.err
    running = swarm.upgrades.running["m1"]
    assert running.startswith("3.0+build.") == (outcome != "same")
    report_own_sources(swarm)
    assert flota("upgrade").lines == [f"All 1 nodes run flota {running}."]
    assert made_packages == ["amd64"] * (outcome != "same")


def test_a_clone_installs_its_own_code_although_a_repository_has_its_release(
    swarm: Daemon, flota: Flota, made_packages: list[str]
) -> None:
    in_clone("git init; commit first")
    swarm.upgrades.offered = "3.0"
    assert (flota("upgrade").status, made_packages) == (0, ["amd64"])


def test_check_lists_the_pending_upgrade_of_each_node(swarm: Daemon, flota: Flota) -> None:
    for name in ("w1", "w2"):
        swarm.run(swarm.cluster.add_node(name))
    swarm.upgrades.running["w1"] = "2.0"
    assert [line.split(maxsplit=5) for line in flota("upgrade", "--check").lines] == [
        ["TURN", "NODE", "ROLE", "VERSION", "OFFERED", "DUE"],
        ["w1", "worker", "2.0", "2.0", "nothing", "to do"],
        ["1", "w2", "worker", "1.0", "2.0", "gets 2.0"],
        ["2", "m1", "leader", "1.0", "2.0", "gets 2.0"],
    ]
    done = flota("upgrade", "--check", "--to", "3.0", "--format", "{{.Node}}: {{.Due}}")
    assert done.lines[0] == "w1: its package sources have no flota 3.0"
    swarm.upgrades.offered = ""
    done = flota("upgrade", "--check", "--format", "{{.Node}}: {{.Due}}")
    assert done.lines == [f"{name}: its package sources have no flota" for name in ("w1", "w2", "m1")]
    assert flota("upgrade").err.startswith("flota: no node's package sources offer flota, and this command, ")


@pytest.mark.parametrize("offered", ["", "2.0"])
def test_a_newer_cli_builds_and_installs_its_own_release(
    swarm: Daemon, flota: Flota, made_packages: list[str], offered: str
) -> None:
    for name in ("w1", "w2"):
        swarm.run(swarm.cluster.add_node(name))
    swarm.upgrades.offered, swarm.upgrades.architectures = offered, {"w2": "arm64"}
    assert flota("upgrade", "--check", "--format", "{{.Due}}").lines == ["gets 3.0"] * 3
    assert made_packages == []
    for _ in range(2):
        assert flota("upgrade").lines[-1] == "All 3 nodes run flota 3.0."
        assert (made_packages, sorted(swarm.upgrades.transfers)) == (["amd64", "arm64"], ["copy", "put", "put"])


@pytest.mark.parametrize(
    ("offered", "running", "due"), [("3.0", "1.0", "3.0"), ("4.0", "1.0", "4.0"), ("", "3.0+1", "")]
)
def test_the_cli_builds_no_package_unless_its_release_is_the_newest(
    swarm: Daemon, flota: Flota, made_packages: list[str], offered: str, running: str, due: str
) -> None:
    swarm.upgrades.offered, swarm.upgrades.running["m1"] = offered, running
    assert flota("upgrade").status == (0 if due else 1)
    assert (swarm.upgrades.running["m1"], made_packages) == (due or running, [])


def test_an_upgrade_ends_by_listing_disabled_protections(swarm: Daemon, flota: Flota) -> None:
    older = copy.deepcopy(swarm.cluster.store.cluster)
    older.spec.ClearField("volume_on_loss")
    swarm.run(swarm.cluster.put(older))
    flota("service", "create", "-d", "--name", "db", "--mount", "source=data,target=/data", "busybox")
    done, heading, text, fix = flota("upgrade").lines[-4:]
    assert (done, heading) == ("All 1 nodes run flota 2.0.", "These protections are not switched on yet:")
    assert text.endswith("starts on an empty volume, or writes twice to a shared one: db")
    assert flota(*fix.split()[2:]).status == 0
    assert flota("upgrade").lines == ["All 1 nodes run flota 2.0."]


def test_an_upgrade_takes_a_backup_and_then_upgrades_all_nodes(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    done = flota("upgrade")
    assert done.status == 0, done.err
    [backup] = (tmp_path / "backups").iterdir()
    assert backup.name.endswith("-before-2.0")
    assert done.lines[0].startswith("Backup of swarm ")
    assert [line.partition(" (after")[0] for line in done.lines[1:]] == [
        "w1: gets 2.0",
        "w1: runs 2.0, and all is well",
        "m1: gets 2.0",
        "m1: runs 2.0, and all is well",
        "All 2 nodes run flota 2.0.",
    ]
    # No node needs an upgrade now, so no backup is taken.
    assert flota("upgrade").lines == ["All 2 nodes run flota 2.0."]
    assert len(list((tmp_path / "backups").iterdir())) == 1


# A command of the package, which can import nothing once a node has begun to install.
PACKAGED = """
import sys
from flota.cli.main import main
from flota.admin.packaging import own_files
from flota.admin.upgrade import plan, run

class Deleted:
    def find_spec(name, path, target=None):
        sys.exit(f"imports {name}")

async def begin(*arguments, begin=run.RealSwarm.begin):
    sys.meta_path.insert(0, Deleted)
    return await begin(*arguments)

own_files.running_version = lambda: "1.0"
plan.SETTLED_SECONDS, run._PAUSE, run.RealSwarm.begin = 0, 0.01, begin
sys.exit(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(("refusal", "last"), [("", "All 1 nodes run flota 2.0."), ("no bus", "node m1: no bus")])
def test_a_packaged_command_outlives_its_files(swarm: Daemon, tmp_path: Path, refusal: str, last: str) -> None:
    swarm.upgrades.refusal = FailedPrecondition(refusal) if refusal else None
    command = [sys.executable, "-c", PACKAGED, "-H", swarm.host, "upgrade", "--backup", tmp_path / "saved"]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert (done.returncode, last in done.stdout) == (bool(refusal), True), done.stdout


def test_a_failed_upgrade_prints_downgrade_instructions(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    swarm.upgrades.refusal = FailedPrecondition("systemd-run: Failed to connect to bus")
    done = flota("upgrade", "--backup", str(tmp_path / "saved"))
    assert done.status == 1
    assert done.err.splitlines()[-1] == "flota: stopped at node m1: systemd-run: Failed to connect to bus"
    for line in ("apt install --allow-downgrades flota=1.0", "flota upgrade --to 1.0", str(tmp_path / "saved")):
        assert line in done.err


def test_nodes_that_cannot_be_upgraded_are_reported(swarm: Daemon, flota: Flota) -> None:
    swarm.upgrades.running["m1"] = "2.0"
    swarm.run(swarm.cluster.add_node("w1"))
    swarm.upgrades.offered = "2.0"
    done = flota("upgrade", "--to", "9")
    assert (done.status, done.out) == (1, "")
    assert "warning: w1 is left out: its package sources have no flota 9" in done.err
    assert done.err.endswith("2 of 2 nodes could not be upgraded to flota 9\n")
    assert flota("upgrade", "--format", "json").status == 125
    assert "timeout" in flota("upgrade", "--timeout", "soon").err


def test_a_package_is_uploaded_once_and_copied_to_all_nodes_before_any_installation(
    swarm: Daemon, flota: Flota, tmp_path: Path
) -> None:
    for name in ("w1", "w2"):
        swarm.run(swarm.cluster.add_node(name))
    file, upgrades = str(deb(tmp_path / "new.deb", "3.0")), swarm.upgrades
    upgrades.refusal = FailedPrecondition("its disk has 1 MiB free")
    done = flota("upgrade", "--package", file)
    assert done.status == 1
    assert "did not get the package, no node was upgraded: Error response from daemon: its disk has 1 MiB" in done.err
    assert upgrades.running == {}

    upgrades.refusal = None
    holders: list[int] = []
    upgrades.told = lambda: holders.append(len(upgrades.kept))
    assert flota("upgrade", "--package", file).lines[-1] == "All 3 nodes run flota 3.0."
    assert (upgrades.transfers, holders) == (["put", "copy", "copy"], [3, 3, 3])
    assert flota("upgrade", "--package", file).lines == ["All 3 nodes run flota 3.0."]
    done = flota("upgrade", "--package", str(deb(tmp_path / "rebuilt.deb", "3.0", data=b"other")))
    assert (done.status, done.out) == (1, "")
    assert "runs flota 3.0 already, from another file" in done.err


def test_package_copies_are_retried_after_an_election(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    swarm.upgrades.mishaps = [Unavailable("the swarm has no leader")]
    done = flota("upgrade", "--package", str(deb(tmp_path / "new.deb", "3.0")))
    assert (done.status, swarm.upgrades.mishaps) == (0, []), done.err


def test_downgrade_instructions_use_the_stored_package_file(swarm: Daemon, flota: Flota) -> None:
    swarm.upgrades.kept[swarm.cluster.own_id] = [Package(version="2.0")]
    swarm.upgrades.refusal = FailedPrecondition("apt is broken")
    said = flota("upgrade", "--to", "2.0").err
    assert "flota upgrade --to 2.0\n" in said
    assert "--allow-downgrades /var/lib/flota/upgrade/packages/flota_1.0_amd64.deb\n" in said


@pytest.mark.parametrize(
    "leftover",
    [
        {"unfinished": "dpkg has flota 2.0 half-configured"},
        {"upgrade": Upgrade(state=Upgrade.STATE_INSTALLING, version="2.0")},
    ],
)
def test_a_downgrade_reinstalls_a_node_with_an_unfinished_upgrade(swarm: Daemon, flota: Flota, leftover: dict) -> None:
    swarm.upgrades.leftovers[swarm.cluster.own_id] = leftover
    assert "m1: gets 1.0" in flota("upgrade", "--to", "1.0").lines
    assert flota("upgrade", "--to", "1.0").lines == ["All 1 nodes run flota 1.0."]


def test_nodes_that_cannot_install_the_package_file_are_reported(swarm: Daemon, flota: Flota, tmp_path: Path) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    swarm.upgrades.architectures = {"w1": "arm64"}
    check = ("upgrade", "--check", "--format", "{{.Due}}", "--package", str(deb(tmp_path / "a.deb", "3.0")))
    needs, gets = flota(*check).lines
    assert needs.startswith("it needs a package for arm64")
    assert gets == "gets 3.0"
    assert flota(*check, "--package", str(deb(tmp_path / "b.deb", "3.0", "arm64"))).lines[0] == "gets 3.0"
    for more in (("--package", str(deb(tmp_path / "c.deb", "4.0", "arm64"))), ("--to", "3.0"), ("--package", "none")):
        assert flota(*check, *more).status == 125
