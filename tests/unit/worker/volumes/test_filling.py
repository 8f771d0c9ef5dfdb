"""Filling a volume from an image never replaces a user's files, and can be interrupted at any step."""

import errno
import os
from contextlib import chdir
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution import processes
from flota.worker.volumes import copy_up, filling, storage_markers
from flota.worker.volumes.transfer import tree
from tests.unit.worker.volumes.transfer.trees import account


@pytest.fixture
def image(tmp_path):
    (path := tmp_path / "image").mkdir(0o750)
    (path / "inner").mkdir()
    for name in ("rows", "inner/conf"):
        (path / name).write_text("the image's")
    os.utime(path, (1, 1))
    return path


@pytest.fixture
def data(tmp_path, synced, no_open_files):
    (path := tmp_path / "_data").mkdir()
    return path


def fill(image, data, **options):
    """Fill the volume in this process, so that a test can inject faults."""
    with tree.opened(image) as content, tree.opened(Path("/")) as root, chdir(data):
        os.chroot(".")
        try:
            copy_up.fill(content, "token", **options)
        finally:
            os.fchdir(root)
            os.chroot(".")


@pytest.mark.needs("root")
@pytest.mark.parametrize("merges", [True, False])
def test_only_a_merge_fills_a_volume_around_its_mount_points(image, data, merges):
    (data / "inner/uploads").mkdir(parents=True)
    (image / "inner/config").write_text("kept")
    inodes = [path.stat().st_ino for path in (data / "inner", data / "inner/uploads")]
    fill(image, data, merges=merges)
    assert [(data / name).exists() for name in ("rows", "inner/config")] == [merges] * 2
    assert [path.stat().st_ino for path in (data / "inner", data / "inner/uploads")] == inodes


@pytest.mark.needs("root")
def test_a_merge_gives_existing_directories_the_owner_and_mode_of_the_image(image, data):
    (data / "inner").mkdir()
    for name in (".", "inner"):
        os.chown(data / name, 7, 7)
        (data / name).chmod(0o700)
        (image / name).chmod(0o755)
    fill(image, data, merges=True)
    found = [(data / name).stat() for name in (".", "inner")]
    assert [(one.st_uid, one.st_mode & 0o777) for one in found] == [
        (image.stat().st_uid, 0o755),
        ((image / "inner").stat().st_uid, 0o755),
    ]
    assert (data / "inner/conf").exists()


@pytest.mark.needs("root")
@pytest.mark.parametrize("call", ["os.pwrite", "os.rename", "os.listdir", "shutil.rmtree"])
def test_an_interrupted_fill_is_completed(image, data, monkeypatch, call):
    def fail(*arguments, **options):
        raise OSError(errno.EIO, "interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(call, fail)
        with pytest.raises(OSError, match="interrupted"):
            fill(image, data)
    (data / ".flota-fill-token.partial/half").mkdir(parents=True)
    fill(image, data)
    assert account(data) == account(image)


@pytest.mark.needs("root")
@pytest.mark.parametrize(("step", "expected"), [("_copy_tree", {"rows"}), ("_move", {"rows", "inner"})])
def test_a_file_that_appears_during_a_fill_is_kept(image, data, monkeypatch, step, expected):
    def write_first(*arguments):
        if not os.path.exists("/rows"):
            Path("/rows").write_text("the user's")
        original(*arguments)

    original = getattr(copy_up, step)
    monkeypatch.setattr(copy_up, step, write_first)
    fill(image, data)
    assert (set(os.listdir(data)), (data / "rows").read_text()) == (expected, "the user's")
    os.utime(data, (2, 2))
    before = account(data)
    fill(image, data)
    assert account(data) == before


async def test_a_failed_fill_is_resumed_and_a_finished_one_is_not(image, data, monkeypatch):
    async def run(command, **options):
        arguments.append(command[4:])
        (data / "rows").touch()
        return processes.Completed(int(len(arguments) == 1), "no space")

    arguments, users = [], SimpleNamespace(inside=lambda path: "mapped", path="namespace")
    monkeypatch.setattr(processes, "run", run)
    with pytest.raises(ContainerError, match="no space"):
        await filling.copy_up(image, data, SimpleNamespace(inside=lambda path: path))
    for _ in range(2):
        await filling.copy_up(image, data, users)
    token = arguments[0][1]
    assert arguments == [[str(image), token, str(data)], [str(image), token, "mapped", "namespace"]]


def test_only_an_image_with_files_seeds_a_volume(image, data):
    (image / "empty").mkdir()
    for name in ("missing", "empty", "inner"):
        filling.note_seed(image / name, data)
        assert storage_markers.has_only_seed(data.parent) == (name == "inner")
