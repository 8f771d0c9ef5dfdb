"""A missing file is False, and a failing disk is an error, on every version of Python."""

import errno
import os
import re
from pathlib import Path

import pytest

from flota.base.files.path_checks import exists, is_dir, is_symlink

ROOT = Path(__file__).resolve().parents[4]
CHECKS = (exists, is_dir, is_symlink)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("file", [exists]),
        ("folder", [exists, is_dir]),
        ("link", [exists, is_dir, is_symlink]),
        ("loop", [is_symlink]),
        ("missing", []),
        ("file/below", []),
        ("null\0", []),
    ],
)
def test_each_kind_of_path(tmp_path, name, expected):
    (tmp_path / "file").touch(0)
    (tmp_path / "folder").mkdir()
    (tmp_path / "link").symlink_to("folder")
    (tmp_path / "loop").symlink_to("loop")
    assert [check for check in CHECKS if check(tmp_path / name)] == expected


@pytest.mark.parametrize("check", CHECKS)
def test_a_disk_error_is_raised(tmp_path, monkeypatch, check):
    def fail(*arguments, **options):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patched:
        patched.setattr(os, "stat", fail)
        with pytest.raises(OSError, match="Input/output error"):
            check(tmp_path)


def test_code_that_decides_about_stored_data_does_not_use_the_methods_that_hide_errors():
    files = [file for folder in ("worker/volumes", "manager/raft") for file in (ROOT / folder).rglob("*.py")]
    files += [
        ROOT / "worker/runtime/directories.py",
        ROOT / "worker/tasks/journal.py",
        ROOT / "flota/rpc/auth/identity.py",
    ]
    # A method is called, or passed to a thread.
    method = re.compile(r"\.(exists|is_dir|is_file|is_symlink)(\(\)|\))")
    found = [file.name for file in files if method.search(file.read_text())]
    # That module only looks for a running Docker.
    assert found == ["docker_volumes.py"]
