"""`flota info`, `flota version`, and the errors when the daemon is unreachable."""

import json
import platform
import re
import socket
import ssl
from pathlib import Path

import pytest

from flota.base.own_version import release
from flota.v1.local_pb2 import InfoResponse
from tests.unit.cli.conftest import Flota
from tests.unit.cli.daemon import Daemon


def test_info_of_a_node_outside_of_any_swarm(daemon: Daemon, flota: Flota) -> None:
    done = flota("info")
    assert (done.status, done.err) == (0, "")
    assert " Swarm: inactive\n Root Dir: /var/lib/flota\n" in done.out


def test_info_of_a_manager_uses_dockers_fields(swarm: Daemon, flota: Flota) -> None:
    swarm.run(swarm.cluster.add_node("w1"))
    out = flota("info").out
    for line in (" Swarm: active", "  Is Manager: true", "  Managers: 1", "  Nodes: 2", "   Heartbeat Period: 1s"):
        assert f"\n{line}\n" in out
    shape = json.loads(flota("info", "--format", "json").out)
    assert (shape["NCPU"], shape["MemTotal"]) == (2, 4 << 30)
    assert (shape["Swarm"]["LocalNodeState"], shape["Swarm"]["Nodes"]) == ("active", 2)
    assert shape["Swarm"]["Cluster"]["Spec"]["Orchestration"] == {"TaskHistoryRetentionLimit": 5}
    assert flota("info", "--format", "{{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}}").out == "active true\n"


def test_info_of_a_daemon_that_failed_says_why(daemon: Daemon, flota: Flota) -> None:
    daemon.local.info.state, daemon.local.info.error = InfoResponse.STATE_ERROR, "certificate has expired"
    assert " Swarm: error\n  Error: certificate has expired\n" in flota("info").out


def test_version_prints_client_and_server(daemon: Daemon, flota: Flota) -> None:
    shape = json.loads(flota("version", "--format", "json").out)
    assert shape["Client"]["Version"] == shape["Server"]["Version"] == release()
    lines = flota("version").lines
    assert lines[0] == "Client:"
    assert "Server:" in lines
    assert flota("version", "-f", "{{.Server.Runtime}}").out == "crun\n"
    assert flota("--version").out == f"flota version {release()}\n"


def test_version_prints_the_python_and_openssl_of_both_sides(daemon: Daemon, flota: Flota) -> None:
    def shown() -> list[str]:
        return re.findall(r"(?:Python|OpenSSL) version:\s+(\S+)", flota("version").out)

    own = [platform.python_version(), ssl.OPENSSL_VERSION.split()[1]]
    # A daemon before 0.12.0 reports neither.
    assert shown() == own
    daemon.local.info.python_version, daemon.local.info.openssl_version = "3.15.99", "3.6.99"
    assert shown() == [*own, "3.15.99", "3.6.99"]


def test_version_prints_the_client_version_without_a_daemon(flota: Flota, tmp_path: Path) -> None:
    done = flota("version")
    assert done.lines[0] == "Client:"
    assert "Server:" not in done.out
    assert done.status == 1
    assert done.err.startswith(
        f"flota: Cannot connect to the flota daemon at unix://{tmp_path}/flota.sock: there is no"
    )
    assert done.err.count("\n") == 1


def test_without_a_daemon_a_command_says_which_socket_and_why(flota: Flota, tmp_path: Path) -> None:
    missing = flota("service", "ls")
    assert (missing.status, missing.out) == (1, "")
    assert "/flota.sock: there is no such socket. Is it running?" in missing.err
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(tmp_path / "flota.sock"))
    refused = flota("node", "ls")
    assert (refused.status, refused.out) == (1, "")
    assert "/flota.sock: nothing listens on it. Is it running?" in refused.err
    assert refused.err.count("\n") == 1


@pytest.mark.parametrize("host", ["http://manager", "unix://relative", ""])
def test_an_invalid_host_is_refused(flota: Flota, monkeypatch: pytest.MonkeyPatch, host: str) -> None:
    monkeypatch.delenv("FLOTA_HOST")
    done = flota("-H", host or "nonsense", "node", "ls")
    assert done.status == 125
    allowed = "unix:///path of a daemon's socket, tcp://manager or ssh://manager is needed (-H, FLOTA_HOST)"
    assert done.err == f"flota: invalid host {host or 'nonsense'!r}: {allowed}\n"
