"""Copying files into and out of a container, without loading its code or opening its devices. Needs root."""

import asyncio
import bz2
import gzip
import io
import json
import lzma
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from flota.worker.calls import archives
from tests.unit.worker.images.making import tar

pytestmark = pytest.mark.needs("root")

PROGRAM = "flota.worker.calls.archive_program"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    made = tmp_path / "root"
    (made / "etc").mkdir(parents=True)
    (made / "etc/passwd").write_text("container:x:0:0::/:/bin/sh\n")
    (made / "etc/group").write_text("container:x:0:\n")
    (made / "link").symlink_to("etc")
    (made / "hard").hardlink_to(made / "etc/passwd")
    return made


def run(root: Path, *arguments: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run([sys.executable, "-P", "-m", PROGRAM, str(root), *arguments], input=data, capture_output=True)


@pytest.mark.parametrize("work", ["read", "export", "layer"])
def test_names_of_users_are_not_looked_up_in_the_container(root: Path, work: str) -> None:
    done = run(root, work, "/")
    assert done.returncode == 0, done.stderr
    data = done.stdout.partition(b"\n")[2] if work == "read" else done.stdout
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        entries = archive.getmembers()
        assert {os.path.normpath(entry.name) for entry in entries} - {"."} == {
            "etc",
            "etc/passwd",
            "etc/group",
            "link",
            "hard",
        }
        assert {(entry.uname, entry.gname) for entry in entries} == {("", "")}


@pytest.mark.parametrize(("path", "top"), [("/etc", "etc"), ("/etc/", "etc"), ("/etc/.", "."), ("/", ".")])
def test_a_path_that_ends_with_a_dot_copies_the_directorys_content(root: Path, path: str, top: str) -> None:
    """As in `docker cp web:/etc/. here`."""
    told, _, data = run(root, "read", path).stdout.partition(b"\n")
    assert json.loads(told)["name"] == (top if path != "/" else "/")
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        names = archive.getnames()
    assert names[0] == top
    assert all(name.startswith(top) for name in names)


def test_no_python_module_is_imported_from_the_container(root: Path) -> None:
    library = Path(os.__file__).parent
    there = root / library.relative_to("/")
    there.mkdir(parents=True)
    (there / "colorsys.py").write_text("print('loaded')")
    code = f"from flota.worker.files.chroot import enter; enter({str(root)!r}); import colorsys"
    done = subprocess.run([sys.executable, "-P", "-c", code], capture_output=True, text=True)
    assert "loaded" not in done.stdout
    assert "No module named 'colorsys'" in done.stderr


def test_a_written_file_replaces_a_device_fifo_or_symlink(root: Path) -> None:
    os.mknod(root / "disk", 0o60600, os.makedev(7, 250))
    os.mkfifo(root / "pipe")
    names = ("disk", "pipe", "to-passwd", "new")
    (root / "to-passwd").symlink_to("etc/passwd")
    done = run(root, "write", "/", data=tar([(name, name.encode()) for name in names]))
    assert done.returncode == 0, done.stderr
    for name in names:
        assert not (root / name).is_symlink()
        assert (root / name).read_text() == name
    assert "container" in (root / "etc/passwd").read_text()


def test_written_files_get_the_requested_owner(root: Path) -> None:
    (root / "etc/passwd").write_text("web:x:1000:33::/:/bin/sh\n")
    for owner, expected in (("web", (1000, 33)), ("7:8", (7, 8)), ("", (5, 6))):
        member = tarfile.TarInfo("file")
        member.uid, member.gid = 5, 6
        done = run(root, "write", "/", *([f"owner={owner}"] if owner else []), data=tar([member]))
        assert done.returncode == 0, done.stderr
        found = (root / "file").stat()
        assert (found.st_uid, found.st_gid) == expected
    refused = run(root, "write", "/", "owner=nobody", data=tar([("file", b"")]))
    assert (refused.returncode, refused.stderr) == (3, b"user 'nobody' is not in the image's /etc/passwd\n")


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress])
def test_a_plain_or_compressed_archive_is_written_only_if_it_is_whole(root: Path, compress) -> None:
    content = bytes(1 << 20) + os.urandom(1 << 20)
    data = compress(tar([("file", content)]))
    assert run(root, "write", "/", data=data[:-100_000]).returncode != 0
    assert not (root / "file").exists()
    assert run(root, "write", "/", data=data).returncode == 0
    assert (root / "file").read_bytes() == content


def test_a_huge_header_is_refused(root: Path) -> None:
    large = tarfile.TarInfo("file")
    large.pax_headers = {"comment": "x" * (2 << 20)}
    done = run(root, "write", "/", data=tar([large]))
    assert done.returncode == 3
    assert b"the header of an entry is larger than 1MiB" in done.stderr


def test_a_file_that_does_not_fit_leaves_the_old_one(root: Path) -> None:
    command = ["prlimit", "--fsize=1000", sys.executable, "-BP", "-m", PROGRAM, str(root), "write", "/etc"]
    done = subprocess.run(command, input=tar([("passwd", bytes(5000))]), capture_output=True)
    assert (done.returncode, done.stderr) == (3, b"cannot write /etc/passwd: File too large\n")
    assert "container" in (root / "etc/passwd").read_text()
    assert sorted(os.listdir(root / "etc")) == ["group", "passwd"]


async def test_an_interrupted_copy_leaves_the_old_file(root: Path) -> None:
    async def half():
        yield tar([("passwd", bytes(8 << 20))])[: 4 << 20]
        copy.cancel()
        await asyncio.Event().wait()

    copy = asyncio.create_task(archives.write(root, "/etc", half(), keep_kinds=True))
    with pytest.raises(asyncio.CancelledError):
        await copy
    assert "container" in (root / "etc/passwd").read_text()
    assert sorted(os.listdir(root / "etc")) == ["group", "passwd"]
