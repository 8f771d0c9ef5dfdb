"""Which directories become saved volumes, and which of those stay."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from flota.rpc.errors import Unavailable
from flota.specs.volumes.volume_labels import SAVED_PATH, SAVED_RUN_TIME
from flota.worker.kept_files import saved
from flota.worker.kept_files.saving import has_changed
from flota.worker.volumes.store import Volumes


@pytest.fixture
def volumes(tmp_path):
    return Volumes(tmp_path / "volumes")


async def save(volumes, number, run_time=None, path="/data"):
    (data := volumes.directory.with_name("_data")).mkdir()
    (data / "rows").write_text(str(number))
    labels = {SAVED_PATH: path} | ({} if run_time is None else {SAVED_RUN_TIME: str(run_time)})
    await saved.save(volumes, data, name := f"db.saved-20270101-000000-{number:04}", labels)
    assert not data.exists()
    return name


def rows(volumes):
    return [int((volumes.mountpoint(volume.name) / "rows").read_text()) for volume in volumes.all()]


async def test_no_saved_volume_pushes_out_another(volumes):
    for number, run_time in enumerate((9000, 1, 500, 1, 1, 1)):
        await save(volumes, number, run_time)
    assert rows(volumes) == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize(("run_time", "is_answered", "left"), [(1, True, []), (1, False, [0]), (None, True, [0])])
async def test_a_prune_needs_the_managers_consent_and_spares_what_a_leave_saved(volumes, run_time, is_answered, left):
    async def ask(names):
        if not is_answered:
            raise Unavailable("no answer")
        return {}

    volumes.kept_by_managers = ask
    await save(volumes, 0, run_time)
    await volumes.prune(lambda volume: True)
    assert rows(volumes) == left


@pytest.mark.parametrize("labels", [{}, {SAVED_RUN_TIME: "1"}])
async def test_a_leave_keeps_what_the_end_of_its_task_has_saved(volumes, labels):
    name = await save(volumes, 0, 1)
    assert await saved.confirm(volumes, name, {SAVED_PATH: "/data", **labels})
    assert (SAVED_RUN_TIME in volumes.get(name).labels) == bool(labels)
    assert not await saved.confirm(volumes, "missing", labels)


@pytest.fixture
def another_disk(monkeypatch):
    def rename(source, target):
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    async def copy_up(content, data):
        # The real program needs root.
        shutil.copytree(content, data, dirs_exist_ok=True)

    monkeypatch.setattr(saved, "copy_up", copy_up)
    monkeypatch.setattr(
        Path, "rename", lambda source, target: (rename if source.name == "_data" else os.rename)(source, target)
    )


async def test_the_files_are_copied_to_another_disk(volumes, another_disk):
    await save(volumes, 7, 1)
    assert rows(volumes) == [7]


@pytest.mark.parametrize("earlier", [[], [0]])
async def test_a_failed_attempt_removes_its_volume_only_if_that_is_empty(volumes, tmp_path, earlier):
    for number in earlier:
        await save(volumes, number)
    with pytest.raises(FileNotFoundError):
        await saved.save(volumes, tmp_path / "missing", "db.saved-20270101-000000-0000", {SAVED_PATH: "/data"})
    assert rows(volumes) == earlier


@pytest.mark.parametrize(("copy_ended_after", "expected"), [(0, False), (-1, True)])
def test_the_files_of_the_image_are_no_writes(tmp_path, copy_ended_after, expected):
    (data := tmp_path / "_data").mkdir()
    (data / "file").write_text("1")
    os.utime(tmp_path, ns=(0, (data / "file").stat().st_ctime_ns + copy_ended_after))
    assert has_changed(data) == expected
