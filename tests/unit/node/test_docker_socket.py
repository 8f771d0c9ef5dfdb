"""The permissions of the Docker API socket."""

import os
from pathlib import Path

import pytest

from flota.base import socket_files
from flota.node.docker_socket import Gateway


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
