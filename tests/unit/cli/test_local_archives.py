"""`flota cp` on the user's machine: what a task sends stays inside the destination."""

import io
import os
import tarfile

import pytest

from flota.terminal.failures import CommandFailed
from flota.terminal.streams.local_archives import extract, pack, target_of

FILE, DIRECTORY, SYMLINK, LINK = tarfile.REGTYPE, tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE


def archive(*members):
    headers = b""
    for name, kind, *link in members:
        member = tarfile.TarInfo(name)
        member.type, member.linkname, member.mode = kind, "".join(link), 0o4755
        headers += member.tobuf()
    return io.BytesIO(headers + bytes(1024))


@pytest.mark.parametrize(
    "members",
    [
        [("d", DIRECTORY), ("d/../other", FILE)],
        [("d", DIRECTORY), ("d/up", SYMLINK, ".."), ("d/up/other", FILE)],
        [("d", SYMLINK, "."), ("d/other", FILE)],
        [("d", DIRECTORY), ("d/same", LINK, "d/../other")],
    ],
)
def test_nothing_outside_the_target_is_touched(tmp_path, members):
    (other := tmp_path / "other").write_text("mine")
    with pytest.raises(CommandFailed, match="symbolic link or out of"):
        extract(archive(*members), tmp_path / "copy", keep_owners=False)
    assert (other.read_text(), other.stat().st_nlink) == ("mine", 1)


def test_devices_and_setuid_bits_are_left_out(tmp_path):
    sent = archive(("d", DIRECTORY), ("d/disk", tarfile.BLKTYPE), ("d/su", FILE))
    assert extract(sent, tmp_path, keep_owners=False) == ["d/disk"]
    assert [(one.name, one.stat().st_mode & 0o7777) for one in tmp_path.iterdir()] == [("su", 0o755)]


@pytest.mark.parametrize(("keep_owners", "file_mode"), [(False, 0o755), (True, 0o2755)])
def test_sticky_and_setgid_bits_are_kept(tmp_path, keep_owners, file_mode):
    (source := tmp_path / "source").mkdir()
    (source / "program").touch()
    (source / "program").chmod(0o6755)
    source.chmod(0o3775)
    extract(io.BytesIO(b"".join(pack(source, "d", keep_owners=True))), tmp_path / "copy", keep_owners=keep_owners)
    assert [(tmp_path / name).stat().st_mode & 0o7777 for name in ("copy", "copy/program")] == [0o3775, file_mode]


def test_an_interrupted_copy_keeps_the_old_file(tmp_path):
    (old := tmp_path / "dump").write_bytes(bytes(5000))
    cut = b"".join(pack(old, "dump", keep_owners=False))[:2000]
    with pytest.raises(CommandFailed):
        extract(io.BytesIO(cut), old, keep_owners=False)
    assert [one.stat().st_size for one in tmp_path.iterdir()] == [5000]


@pytest.mark.parametrize(
    ("destination", "is_directory", "said"),
    [
        ("file", True, "a directory to the file"),
        ("new/", False, "no such directory"),
        ("a/b", True, "no such"),
        ("pipe", False, "a file or directory is needed"),
    ],
)
def test_an_unsuitable_destination_is_refused(tmp_path, destination, is_directory, said):
    (tmp_path / "file").touch()
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(CommandFailed, match=said):
        target_of(f"{tmp_path}/{destination}", "name", is_directory=is_directory)
