"""`flota user`: creating, listing and removing users."""

import copy
from pathlib import Path

import pytest

from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon


@pytest.fixture
def people(daemon: Daemon, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    daemon.begin()
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_user_is_created_listed_and_removed(people: Path, flota: Flota) -> None:
    assert flota("user", "create", "ann", "--role", "operator").out == "ann\n"
    files = {path.name: path.stat().st_mode & 0o777 for path in (people / "ann").iterdir()}
    assert files == {"ca.pem": 0o600, "cert.pem": 0o600, "key.pem": 0o600}
    assert flota("user", "ls", "--format", "{{.Name}} {{.Role}}").out == "ann operator\n"
    again = flota("user", "create", "ann", "other", "--role", "admin")
    assert "user ann exists: remove it first" in again.err
    assert flota("user", "rm", "ann").out == "ann\n"
    assert "user ann not found" in flota("user", "rm", "ann").err


@pytest.mark.parametrize("flag", ["--stack=pr-*", "--max-cpus=1"])
@pytest.mark.parametrize("level", [12, 13])
def test_what_an_older_leader_would_ignore_is_not_sent(
    people: Path, daemon: Daemon, flota: Flota, monkeypatch: pytest.MonkeyPatch, flag: str, level: int
) -> None:
    # The leader of the previous release has no such check.
    monkeypatch.setattr("flota.manager.store.Transaction.check_feature", lambda *_: None)
    cluster = copy.deepcopy(daemon.cluster.store.cluster)
    cluster.feature_level = level
    daemon.run(daemon.cluster.put(cluster))
    assert ("on all managers" in flota("user", "create", "ann", "--role", "operator", flag).err) == (level == 12)
    assert flota("user", "ls", "-q").out == ("" if level == 12 else "ann\n")


def test_a_missing_certificate_fails_the_command(people: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from flota.cli.main import main

    monkeypatch.setenv("FLOTA_CERT_PATH", str(people / "nobody"))
    assert main(["--host", "tcp://127.0.0.1:1", "service", "ls"]) == 1
