"""The permissions of the Docker API socket."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from flota.base.files import socket_files
from flota.node.docker_socket import Gateway
from flota.node.paths import CannotStart


@pytest.mark.parametrize("mask", [0o022, 0])
def test_the_socket_has_mode_0600_regardless_of_the_umask(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mask: int
) -> None:
    monkeypatch.setattr(socket_files, "GROUP", "nobody-made-this-one")
    path, before = tmp_path / "docker.sock", os.umask(mask)
    gateway = Gateway((), path, tmp_path / "flota.sock")
    try:
        gateway.open()
        assert path.stat().st_mode & 0o777 == 0o600
    finally:
        os.umask(before)
        gateway.close()


def test_a_file_at_the_links_path_is_neither_replaced_nor_removed(tmp_path: Path) -> None:
    foreign = tmp_path / "other.sock"
    foreign.symlink_to("of-another-daemon")
    gateway = Gateway((), tmp_path / "docker.sock", tmp_path / "flota.sock", link=foreign)
    with pytest.raises(CannotStart, match="exists already"):
        gateway.open()
    gateway.close()
    assert foreign.readlink() == Path("of-another-daemon")


@pytest.mark.parametrize(("listen", "flags"), [("", ["--plain"]), ("127.0.0.1:0", ["--plain", "--secure"])])
def test_the_server_gets_a_tls_socket_only_if_the_daemon_listens_on_tcp(tmp_path: Path, listen, flags) -> None:
    gateway = Gateway((), tmp_path / "docker.sock", tmp_path / "flota.sock", listen=listen)
    with closing(gateway):
        gateway.open()
        passed = [f"{flag}={one.fileno()}" for flag, one in zip(flags, gateway._sockets, strict=True)]
    assert gateway._argv[1:] == passed
