"""A command goes to the swarm that the user means, or nowhere.

The ssh of these tests is a script that runs `flota dial-stdio` for the daemon in the folder of the host's name.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from flota.cli.provisioning import remembering
from flota.client import contexts
from flota.client.choice import DEFAULT_HOST, choose
from flota.lab.machine import environment
from flota.rpc.staleness import mark_stale
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon

SSH = """#!/bin/sh
while [ "$1" != -- ]; do shift; done
case $3 in *--manager) flag=--manager ;; esac
echo "Welcome to $2"
exec {python} -m flota.cli -H "{folder}/$2/flota.sock" dial-stdio $flag
"""


@pytest.fixture(autouse=True)
def laptop(flota: Flota, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "ssh").write_text(SSH.format(python=sys.executable, folder=tmp_path))
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))


@pytest.fixture
def managers(tmp_path: Path) -> Iterator[tuple[Daemon, Daemon]]:
    """They are called a and b, and say that they are of the swarm `production`."""
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "manager.sock").symlink_to("flota.sock")
    with Daemon(tmp_path / "a") as a, Daemon(tmp_path / "b") as b:
        for one in (a, b):
            one.begin()
            one.local.info.cluster_id = "production"
        yield a, b


def test_a_machine_that_moved_to_another_swarm_is_refused(flota: Flota, managers) -> None:
    a, b = managers
    assert flota("context", "add", "prod", "ssh://a", "ssh://b").status == 0
    a.local.info.cluster_id = "staging"
    assert flota("-c", "prod", "network", "create", "front").status == 0
    assert [one.cluster.store.networks.by_name("front") is not None for one in managers] == [False, True]
    b.local.info.cluster_id = "staging"
    done = flota("-c", "prod", "network", "rm", "front")
    assert (done.status, "b: it is in another swarm now, staging" in done.err) == (1, True)


def test_a_context_without_a_swarm_keeps_the_first(flota: Flota, managers) -> None:
    contexts.save(contexts.Context("prod", ("ssh://a",)))
    assert flota("-c", "prod", "whoami").status == 0
    assert contexts.load("prod").swarm == "production"


def test_a_new_swarm_does_not_inherit_the_managers_of_its_context() -> None:
    contexts.save(earlier := contexts.Context("a", ("ssh://a", "ssh://b"), swarm="production"))
    remembering.begin("a", "a", "production")
    assert contexts.load("a") == earlier
    remembering.begin("a", "a", "staging")
    assert contexts.load("a") == contexts.Context("a", ("ssh://a",), swarm="staging")


def test_a_manager_without_a_leader_is_passed_over(flota: Flota, managers, monkeypatch) -> None:
    a, _ = managers

    async def stale():
        mark_stale("no leader")
        return a.cluster.store

    monkeypatch.setattr(a.control, "_fresh", stale)
    assert flota("-H", "ssh://a,b", "whoami", "--format", "{{.Host}}").lines == ["ssh://b"]


def test_pipes_that_outlive_ssh_are_closed(managers, tmp_path: Path) -> None:
    """With ControlPersist the process that keeps the connection holds them."""
    os.mkfifo(end := tmp_path / "end")
    ssh = tmp_path / "ssh"
    ssh.write_text(ssh.read_text().replace("exec ", f"cat {end} &\nexec "))
    command = [sys.executable, "-m", "flota.cli", "-H", "ssh://a", "whoami"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    end.write_text("")
    assert (done.returncode, done.stderr) == (0, "")


def test_an_empty_choice_does_not_fall_back(flota: Flota, managers, monkeypatch) -> None:
    monkeypatch.delenv("FLOTA_HOST")
    contexts.save(contexts.Context("prod", ("ssh://a",)))
    contexts.use("prod")
    assert flota("--context", "", "node", "ls").status == 125
    monkeypatch.setenv("FLOTA_CREDENTIALS", "")
    done = flota("node", "ls")
    assert (done.status, "FLOTA_CREDENTIALS is empty" in done.err) == (125, True)


@pytest.mark.parametrize("variables", [{}, {"FLOTA_CONTEXT": "prod"}, {"FLOTA_CREDENTIALS": "FLTCRD-1-x"}])
def test_a_labs_machine_talks_to_its_own_daemon(variables: dict[str, str], monkeypatch) -> None:
    monkeypatch.delenv("FLOTA_IN_LAB")
    contexts.save(contexts.Context("prod", ("ssh://a",)))
    contexts.use("prod")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(os, "environ", environment())
    assert choose() == (DEFAULT_HOST, "", "")
