"""What `flota setup --init` and `--uninstall` check and ask. `make stock-test STORY=readme` tests their changes."""

import io
from dataclasses import replace
from pathlib import Path

import pytest

from flota.admin.provisioning import this_machine
from flota.admin.provisioning.facts import Facts
from flota.admin.provisioning.ssh import MachineFailed
from flota.client.connection.addresses import DEFAULT_HOST
from flota.client.connection.daemon_advice import how_to_get_access, how_to_start, own_program
from tests.unit.cli.conftest import Flota

FRESH = Facts(hostname="m1", system="debian 13", has_systemd=True, architecture="amd64")
ALONE = replace(FRESH, installed="1", state="active", node_id="a", is_manager=True, has_membership=True, swarm_size=1)


class ReadOnlyMachine:
    """Takes the place of the machine that runs the tests, which they must never change."""

    destination = "localhost"

    async def open(self, interactive: bool) -> None:
        pass

    async def run(self, *argv: str, **options: object) -> str:
        if "--simulate" not in argv:
            raise MachineFailed("a change was attempted")
        return "Remv old-kernel [1]\n" + "Remv flota [1]\nRemv restic [1]\n" * ("flota" in argv)


@pytest.fixture
def run_setup(flota: Flota, made_packages: list[str], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(this_machine, "LocalMachine", ReadOnlyMachine)
    monkeypatch.setattr(this_machine.installation, "missing_packages", lambda also: ["crun"])

    def run(facts: Facts, *flags: str, typed: str = ""):
        async def gather_facts(machine: ReadOnlyMachine) -> Facts:
            return facts

        stdin = io.StringIO(typed)
        stdin.isatty = lambda: bool(typed)
        monkeypatch.setattr("sys.stdin", stdin)
        monkeypatch.setattr(this_machine, "gather_facts", gather_facts)
        return flota("setup", *flags)

    return run


@pytest.mark.parametrize(
    ("facts", "flag", "change"), [(FRESH, "--init", "dependencies: crun\n"), (ALONE, "--uninstall", "needs: restic\n")]
)
def test_changes_are_listed_and_need_consent(run_setup, facts: Facts, flag: str, change: str) -> None:
    for typed in ("", "\n", "n\n"):
        done = run_setup(facts, flag, typed=typed)
        assert change in done.out
        assert (done.status, done.err.endswith("nothing was changed\n")) == (1, True)
    assert "a change was attempted" in run_setup(facts, flag, typed="y\n").err
    assert "a change was attempted" in run_setup(facts, flag, "--force").err


@pytest.mark.parametrize(("facts", "flag"), [(FRESH, "--init"), (ALONE, "--uninstall")])
def test_this_machine_is_not_mistaken_for_another(run_setup, flota: Flota, monkeypatch, facts, flag) -> None:
    monkeypatch.setenv("FLOTA_HOST", "ssh://w1")
    assert "other commands go to ssh://w1" in run_setup(facts, flag).err
    for target in ("--host=ssh://w1", "--context=staging"):
        assert "changes only this machine" in flota(target, "setup", flag, "--force").err


def test_the_package_is_built_only_with_consent(run_setup, made_packages: list[str]) -> None:
    assert "install the package flota 3.0" in run_setup(FRESH, "--init", typed="n\n").out
    assert made_packages == []
    run_setup(FRESH, "--init", typed="y\n")
    assert made_packages == ["amd64"]


@pytest.mark.parametrize(
    ("address", "is_valid"),
    [
        # An interface needs an address, and a name must resolve.
        ("eth0:2378", True),
        ("wlan0", False),
        ("localhost", True),
        ("no..name", False),
        # Any unicast address may be a NAT's.
        ("203.0.113.1", True),
        ("0.0.0.0", False),
    ],
)
def test_the_advertised_address_is_checked_first(run_setup, address: str, is_valid: bool) -> None:
    facts = replace(FRESH, interfaces=frozenset({"eth0", "wlan0"}), addresses=[("eth0", "192.0.2.1")])
    done = run_setup(facts, "--init", "--advertise-addr", address)
    assert ("flota will" in done.out, "invalid --advertise-addr" in done.err) == (is_valid, not is_valid)


@pytest.mark.parametrize("has_volumes", [True, False])
def test_a_swarm_with_volumes_is_deleted_only_after_its_backup(run_setup, has_volumes: bool) -> None:
    done = run_setup(replace(ALONE, has_volumes=has_volumes), "--uninstall", "--force")
    assert ("cannot back up" in done.err, "leaving the swarm" in done.out) == (has_volumes, not has_volumes)


def test_init_leaves_a_node_and_an_unsuitable_machine_unchanged(run_setup) -> None:
    assert run_setup(ALONE, "--init", "--force").status == 0
    assert "it does not run systemd" in run_setup(replace(FRESH, has_systemd=False), "--init", "--force").err


@pytest.mark.parametrize(
    ("difference", "step"),
    [
        ({"swarm_size": 2}, "node rm --uninstall NODE"),
        ({"swarm_size": 0}, "swarm leave --force"),
        ({"is_manager": False}, "node rm --uninstall m1"),
        ({"state": ""}, "systemctl start flota"),
        ({"is_held": True}, "apt-mark unhold"),
        ({"installed": ""}, "setup --remove"),
    ],
)
def test_uninstall_deletes_only_a_packaged_swarm_of_one_node(run_setup, difference: dict, step: str) -> None:
    done = run_setup(replace(ALONE, **difference), "--uninstall", "--force")
    assert (done.status, done.out, step in done.err) == (1, "", True)


def test_the_advice_without_a_daemon_depends_on_the_installation(tmp_path: Path) -> None:
    def create(name: str) -> None:
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).touch()

    assert how_to_start(DEFAULT_HOST, tmp_path).endswith("flota daemon")
    create("run/systemd/system")
    assert how_to_start(DEFAULT_HOST, tmp_path).endswith("/flota setup --init")
    create("usr/lib/systemd/system/flota.service")
    assert how_to_start(DEFAULT_HOST, tmp_path).endswith("systemctl start flota")
    assert how_to_start("unix:///other.sock", tmp_path).endswith("flota daemon")
    assert f"sudo {own_program()}," in how_to_get_access(tmp_path)
    create("usr/bin/flota")
    assert "sudo flota," in how_to_get_access(tmp_path)
    assert own_program(tmp_path / ".venv") == f"{tmp_path}/.venv/bin/flota"
    create("tools/flota")
    assert own_program(tmp_path / ".venv") == f"{tmp_path}/tools/flota"


@pytest.mark.parametrize("is_guarded", [True, False])
def test_uninstall_refuses_while_docker_keeps_containers_under_the_guard(run_setup, is_guarded: bool) -> None:
    projects = frozenset({"blog", "shop"})
    facts = replace(ALONE, taken_over=projects, guarded=projects if is_guarded else frozenset())
    done = run_setup(facts, "--uninstall", "--force")
    assert all(f"flota stack hand-back {project}" in done.err for project in projects)
    assert ("leaving the swarm" in done.out) == (not is_guarded)
