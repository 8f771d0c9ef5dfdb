"""`flota upgrade` and `flota setup` let only neighbouring releases run side by side."""

import copy
import subprocess

import pytest

from flota.admin.machine import installation
from flota.admin.packaging import sources
from flota.admin.upgrade import plan, run
from flota.admin.upgrade.release_gap import gap_to
from flota.cli.commands import setup, upgrade
from flota.integrations.package_files import NOT_PACKAGED
from flota.specs.features import OLDEST_LEVEL
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState
from flota.v1.upgrades_pb2 import NodeRelease


@pytest.fixture(autouse=True)
def backups(monkeypatch, tmp_path):
    monkeypatch.setattr(plan, "SETTLED_SECONDS", 0.0)
    monkeypatch.setattr(run, "_PAUSE", 0.01)
    for name in ("_BACKUPS", "_USER_BACKUPS"):
        monkeypatch.setattr(upgrade, name, tmp_path / "backups")
    return tmp_path / "backups"


def set_up(swarm, m1, w1, *, level=OLDEST_LEVEL, offered="0.13.0", w1_state=NodeState.NODE_STATE_READY):
    swarm.run(swarm.cluster.add_node("w1", state=w1_state))
    for name, version in (("m1", m1), ("w1", w1)):
        node = copy.deepcopy(swarm.cluster.node(name))
        node.description.engine.version = swarm.upgrades.running[name] = version
        swarm.run(swarm.cluster.put(node))
    cluster = copy.deepcopy(swarm.cluster.store.cluster)
    cluster.feature_level, swarm.upgrades.offered = level, offered
    swarm.run(swarm.cluster.put(cluster))


@pytest.mark.parametrize(
    ("m1", "w1", "level", "target", "refusal"),
    [
        ("0.11.0", "0.11.0", 13, "0.13.0", "flota 0.13.0 cannot run beside w1 (0.11.0), m1 (0.11.0)"),
        ("0.12.0", "0.11.0", 14, "0.13.0", "cannot run beside w1 (0.11.0)\n"),
        ("0.12.0", "0.12.0", 13, "0.13.0", "the upgrade to 0.12.0 has not taken effect yet"),
        ("0.12.0", "0.13.0", 14, "0.11.0", "the oldest that can is 0.12.0"),
        ("0.11.0", "0.11.0", 13, "0.12.0", ""),
        ("0.12.0", "0.12.0", 14, "0.13.0", ""),
        ("0.13.0", "0.13.0", 14, "0.12.0", ""),
    ],
)
def test_only_a_neighbouring_release_is_installed(swarm, flota, backups, m1, w1, level, target, refusal):
    set_up(swarm, m1, w1, level=level, offered=target)
    due = flota("upgrade", "--check", "--to", target, "--format", "{{.Due}}").lines
    done = flota("upgrade", "--to", target)
    assert refusal in done.err
    assert (done.status, backups.exists(), due[0] == f"gets {target}") == (bool(refusal), not refusal, not refusal)
    assert [swarm.upgrades.running[name] for name in ("m1", "w1")] == ([m1, w1] if refusal else [target] * 2)


def test_a_node_that_the_leader_refuses_is_left_out(swarm, flota):
    set_up(swarm, "0.12.0", "0.11.0", w1_state=NodeState.NODE_STATE_DISCONNECTED)
    assert "w1 is left out: it is disconnected, with flota 0.11.0" in flota("upgrade", "--to", "0.13.0").err
    assert swarm.upgrades.running["m1"] == "0.13.0"


@pytest.mark.needs("git")
def test_the_printed_commands_fetch_the_release_in_between(swarm, flota, tmp_path):
    set_up(swarm, "0.11.0", "0.11.0", level=13)
    clone, checkout, step, stop, install = (
        line.strip() for line in flota("upgrade", "--to", "0.13.0").err.splitlines() if line.startswith("  ")
    )
    assert str(sources.FLOTA.parent) in clone
    subprocess.run(f"{clone} && {checkout} && test -x {step.split()[0]}", shell=True, cwd=tmp_path, check=True)
    assert 'version = "0.12.0"' in (tmp_path / "flota-0.12.0/pyproject.toml").read_text()
    assert step.endswith(" upgrade --to 0.12.0")
    assert (stop, install) == ("systemctl stop flota-handover flota", "apt install flota=0.13.0")


@pytest.mark.parametrize(
    ("errors", "skipped", "apt"),
    [
        ((NOT_PACKAGED, NOT_PACKAGED), "w1, w2", ""),
        (("", NOT_PACKAGED), "w2", "apt install flota=0.13.0"),
        (("", ""), "", "apt install flota=0.13.0"),
        (("it has not answered", "it has not answered"), "", "apt install ./flota_0.13.0_"),
    ],
)
def test_the_printed_commands_suit_the_way_each_node_was_installed(errors, skipped, apt):
    releases = {
        name: NodeRelease(error=error) if error else NodeRelease(running="0.11.0", offered="0.13.0")
        for name, error in zip(("w1", "w2"), errors, strict=True)
    }
    nodes = [
        Node(id=name, description={"engine": {"version": "0.11.0"}}, status={"state": NodeState.NODE_STATE_READY})
        for name in releases
    ]
    refusal = "\n".join(gap_to("0.13.0", plan.Snapshot(nodes, releases), "").refusal)
    assert apt in refusal
    assert ("apt install" in refusal, "upgrade --to 0.12.0" in refusal) == (bool(apt),) * 2
    for step in (f"skips {skipped},", "pip install git+FLOTA_URL@2c7af40 && flota setup", f"0.13.0 on {skipped},"):
        assert (step in refusal) == bool(skipped)


@pytest.mark.parametrize(
    ("daemon", "is_in_swarm", "is_refused"),
    [
        ((0, "0.11.0\n"), True, True),
        ((0, "0.11.0\n"), False, False),
        ((0, "0.12.0\n"), True, False),
        ((1, ""), True, False),
    ],
)
def test_setup_does_not_replace_a_running_daemon_that_is_too_old(
    flota, monkeypatch, tmp_path, daemon, is_in_swarm, is_refused
):
    placed = []
    monkeypatch.setattr(setup.os, "geteuid", lambda: 0)
    monkeypatch.setattr(setup, "_NODE_RECORD", tmp_path if is_in_swarm else tmp_path / "missing")
    monkeypatch.setattr(installation, "missing_packages", list)
    monkeypatch.setattr(installation, "place", lambda program: placed.append(program) or [])
    monkeypatch.setattr(installation, "run", lambda command: daemon if "version" in command else (0, ""))
    done = flota("setup")
    assert (done.status, not placed, "cannot run beside this node's 0.11.0" in done.err) == (is_refused,) * 3
