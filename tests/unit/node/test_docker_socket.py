"""Docker's socket as the daemon opens it."""

import os
from pathlib import Path

import pytest

from flota.base import socket_files
from flota.node.docker_socket import Gateway


@pytest.mark.parametrize("mask", [0o022, 0])
def test_it_is_roots_alone_whatever_the_umask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mask: int) -> None:
    monkeypatch.setattr(socket_files, "GROUP", "nobody-made-this-one")
    path, before = tmp_path / "docker.sock", os.umask(mask)
    gateway = Gateway((), path, tmp_path / "flota.sock")
    try:
        gateway.open()
        assert path.stat().st_mode & 0o777 == 0o600
    finally:
        os.umask(before)
        gateway.close()
