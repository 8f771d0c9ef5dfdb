"""Parsing and validation of `flota daemon` options."""

from pathlib import Path

import pytest

from flota.node.__main__ import _address, main
from flota.node.options import DaemonOptions, parse_image_disk
from flota.node.paths import CannotStart
from flota.v1.process_pb2 import SubordinateIds


def test_docker_listen_needs_host_and_port(tmp_path: Path) -> None:
    with pytest.raises(CannotStart, match="invalid --docker-listen 'everywhere': host:port is needed"):
        DaemonOptions(docker_listen="everywhere", docker_tls_directory=tmp_path).check()


def test_docker_listen_needs_certificates(tmp_path: Path) -> None:
    options = DaemonOptions(docker_listen="0.0.0.0:2376", docker_tls_directory=tmp_path)
    (tmp_path / "ca.pem").touch()
    (tmp_path / "cert.pem").touch()
    with pytest.raises(CannotStart, match=r"there is no key\.pem in it"):
        options.check()
    (tmp_path / "key.pem").touch()
    options.check()


def test_userns_remap_reads_its_ids_from_subuid_and_subgid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    users, groups = tmp_path / "subuid", tmp_path / "subgid"
    monkeypatch.setattr("flota.node.options._SUBUID", users)
    monkeypatch.setattr("flota.node.options._SUBGID", groups)
    assert DaemonOptions().subordinate_ids() is None
    users.write_text("other:1:65536\nflota:100000:65535\nflota:x\nflota:200000:65536\n")
    groups.write_text("flota:300000:100000\n")
    given = DaemonOptions(userns_remap="flota").subordinate_ids()
    assert given == SubordinateIds(first_user=200000, first_group=300000, count=65536)
    for bad in ("flota:0:65536", f"flota:{(1 << 32) - 65536}:65536", ""):
        users.write_text(bad)
        with pytest.raises(CannotStart, match=r"invalid --userns-remap 'flota': .*subuid gives it no 65536 ids"):
            DaemonOptions(userns_remap="flota").check()


def test_docker_socket_needs_an_absolute_path() -> None:
    with pytest.raises(CannotStart, match=r"invalid --docker-socket 'docker\.sock': an absolute path is needed"):
        DaemonOptions(docker_socket=Path("docker.sock")).check()


@pytest.mark.parametrize(
    ("given", "host", "expected"),
    [
        (None, "", "127.0.0.1:9324"),
        (None, "0.0.0.0", "0.0.0.0:9324"),
        (None, "fd00::7", "[fd00::7]:9324"),
        ("10.0.0.7:99", "0.0.0.0", "10.0.0.7:99"),
        ("", "0.0.0.0", ""),
    ],
)
def test_metrics_listen_on_loopback_unless_a_flag_overrides_it(given: str | None, host: str, expected: str) -> None:
    assert _address(given, DaemonOptions().worker_metrics, host) == expected


@pytest.mark.parametrize(("text", "expected"), [("85:80", (85, 80)), ("70", (70, 70)), ("0", (0, 0))])
def test_image_disk_is_two_percentages_or_one_for_both(text, expected):
    assert parse_image_disk(text) == expected


@pytest.mark.parametrize("text", ["85%", "150", "80:85", "85:-1", ""])
def test_an_invalid_image_disk_is_quoted_as_it_was_typed(text, capsys, monkeypatch):
    monkeypatch.setattr("flota.node.__main__.run", lambda _: pytest.fail("the daemon was started"))
    assert main([f"--image-disk={text}"]) == 1
    assert capsys.readouterr().err.startswith(f"flota daemon: invalid --image-disk {text!r}: ")


def test_labels_and_the_cgroup_parent_reach_the_daemon(monkeypatch):
    given = []
    monkeypatch.setattr("flota.node.__main__.run", given.append)
    main(["--label=disk=ssd", "--label=query=a=b", "--cgroup-parent=tasks"])
    assert (given[0].engine_labels, given[0].cgroup_parent) == ({"disk": "ssd", "query": "a=b"}, "tasks")
