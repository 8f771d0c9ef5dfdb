"""Sockets are accessible to root and, if it exists, to flota's group."""

import grp
import os
import socket
from pathlib import Path

import pytest

from flota.base.files import socket_files


def test_a_socket_is_shared_with_the_group_only_if_the_group_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "flota.sock"
    with socket.socket(socket.AF_UNIX) as made:
        with socket_files.root_only():
            made.bind(str(path))
        monkeypatch.setattr(socket_files, "GROUP", "nobody-made-this-one")
        socket_files.share(path)
        assert path.stat().st_mode & 0o777 == 0o600
        monkeypatch.setattr(socket_files, "GROUP", grp.getgrgid(os.getgid()).gr_name)
        socket_files.share(path)
        assert (path.stat().st_mode & 0o777, path.stat().st_gid) == (0o660, os.getgid())
