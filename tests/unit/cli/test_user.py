"""`flota user`: creating, listing and removing users."""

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


def test_a_missing_certificate_fails_the_command(people: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from flota.cli.main import main

    monkeypatch.setenv("FLOTA_CERT_PATH", str(people / "nobody"))
    assert main(["--host", "tcp://127.0.0.1:1", "service", "ls"]) == 1


def test_an_invited_user_has_the_quota_at_once(people: Path, flota: Flota) -> None:
    flota("user", "invite", "olga", "--role=operator", "--stack=pr-*", "--max-cpus=4", "--max-memory=8G")
    assert flota("user", "ls", "--format", "{{.CPUs}}, {{.Memory}}").out == "0 of 4, 0B of 8GiB\n"
    assert "exists with another quota" in flota("user", "invite", "olga", "--max-cpus=5").err
    assert "It works once" in flota("user", "invite", "olga", "--max-cpus=4").err
    assert "a quota is for operators" in flota("user", "invite", "vic", "--role=viewer", "--max-cpus=1").err
    assert flota("user", "ls", "-q").out == "olga\n"


def test_a_role_that_drops_limits_gets_a_warning(people: Path, flota: Flota) -> None:
    flota("user", "invite", "olga", "--role=operator", "--stack=pr-*", "--max-cpus=4")
    assert not flota("user", "update", "olga", "--role=operator").err
    warnings = flota("user", "update", "olga", "--role=viewer").err
    assert "olga gains the logs of every stack" in warnings
    assert "olga loses the quota of 4 CPUs" in warnings
    assert not flota("user", "update", "olga", "--role=admin").err
