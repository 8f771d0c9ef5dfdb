"""Which files of a task's bind mount are newer than this machine's."""

import io
import os
import shutil
import tarfile
from pathlib import Path

import pytest

from flota.admin.take_over.hand_back.bind_comparison import newer_files


def archive_of(path):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.add(path, "data")
    return buffer.getvalue()


@pytest.fixture
def folders(tmp_path):
    """The task's folder, and an equal one on this machine."""
    (tmp_path / "there/sub").mkdir(parents=True)
    (tmp_path / "there/sub/rows").write_text("one")
    return tmp_path / "there", shutil.copytree(tmp_path / "there", tmp_path / "here")


def test_shared_storage_has_no_newer_files_while_it_is_written(folders):
    there, _ = folders
    archive = archive_of(there)
    (there / "sub/rows").write_text("one two")
    assert newer_files(archive, there, []) == set()


def test_a_file_that_is_missing_or_older_here_is_found(folders):
    there, here = folders
    assert newer_files(archive_of(there), here, []) == set()
    os.utime(here / "sub/rows", (0, 0))
    (there / "new").touch()
    assert newer_files(archive_of(there), here, []) == {f"{here}/new", f"{here}/sub/rows"}
    assert newer_files(archive_of(there), here, [Path("sub")]) == {f"{here}/new"}
    assert newer_files(archive_of(there / "sub/rows"), here / "sub/rows", []) == {f"{here}/sub/rows"}


@pytest.mark.parametrize(("size", "names"), [(0, []), (100, []), (20_000, ["large"])])
def test_the_start_of_an_archive_suffices(folders, size, names):
    there, here = folders
    (there / "large").write_bytes(bytes(100_000))
    assert newer_files(archive_of(there)[:size], here, []) == {f"{here}/{name}" for name in names}
