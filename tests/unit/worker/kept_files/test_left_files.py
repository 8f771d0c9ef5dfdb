"""Which files count as left in place of a volume."""

import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskStatus
from flota.worker.kept_files import left_files
from flota.worker.kept_files.saving import Saving
from flota.worker.kept_files.task_copies import save_left_files
from flota.worker.volumes.store import Volumes

CHANGES = {
    "nothing": (lambda data, inner: None, {}),
    "a folder": (lambda data, inner: (data / "folder").mkdir(), {}),
    "a pipe": (lambda data, inner: os.mkfifo(data / "pipe"), {}),
    "the mode of an image's file": (lambda data, inner: (data / "seed").chmod(0o600), {}),
    "an empty file": (lambda data, inner: (data / "rows").touch(), {"/data": "0"}),
    "the content of an image's file": (lambda data, inner: (data / "seed").write_text("rows"), {"/data": "0"}),
    "a file in a VOLUME below": (lambda data, inner: (inner / "rows").write_text("rows"), {"/data/inner": "1"}),
}


@pytest.mark.parametrize(("change", "expected"), CHANGES.values(), ids=CHANGES)
def test_only_written_files_count(tmp_path: Path, monkeypatch, change, expected):
    paths = SimpleNamespace(state=tmp_path, bundle=tmp_path, rootfs=tmp_path / "root", config=tmp_path / "config")
    data, inner = (tmp_path / "volumes" / number / "_data" for number in "01")
    (paths.rootfs / "data").mkdir(parents=True)
    (paths.rootfs / "data/seed").write_text("seed.")
    shutil.copytree(paths.rootfs / "data", data)
    inner.mkdir(parents=True)
    paths.config.write_text(json.dumps({"mounts": [{"destination": "/data/inner", "source": str(inner)}]}))
    (data / "mount-point").touch()
    created_at, clock = (data / "mount-point").stat().st_ctime_ns, tmp_path / "clock"
    monkeypatch.setattr(left_files.Record, "written_at", lambda bundle: created_at)
    clock.touch()
    while clock.stat().st_ctime_ns <= created_at:
        clock.touch()

    change(data, inner)
    assert left_files.directories_with_files(paths, 0, "/data") == expected


@pytest.mark.parametrize(
    ("path", "file", "selection", "is_saved"),
    [
        ("/data", "log", {}, True),
        ("/data", "__pycache__/app.pyc", {}, False),
        ("/data", "log", {"disposable": ["/data"]}, False),
        ("/data", "log", None, False),
        ("/var/log/app", "log", {}, False),
    ],
)
async def test_the_files_of_all_commands_in_a_volume_of_the_image_are_merged(
    tmp_path, monkeypatch, path, file, selection, is_saved
):
    def paths_of(name):
        state = tmp_path / name
        return SimpleNamespace(state=state, bundle=state, rootfs=state / "root", config=state / "config")

    monkeypatch.setattr(left_files.Record, "written_at", lambda bundle: 0)
    volumes, named = Volumes(tmp_path / "volumes"), []
    files = Saving(SimpleNamespace(states=tmp_path, paths=paths_of), volumes)
    for name in ("t1", "t2"):
        paths, data = paths_of(name), tmp_path / name / "volumes/0/_data"
        (content := paths.rootfs / path[1:]).mkdir(parents=True)
        (content / "seed").write_text(name)
        shutil.copytree(content, data)
        paths.config.write_text(json.dumps({"mounts": [{"destination": path, "source": str(data)}]}))
        (data / file).parent.mkdir(exist_ok=True)
        (data / file).write_text(name)
        task = Task(id=name, service_annotations={"name": "web"}, left_image_volumes=selection)
        named += (await save_left_files(task, TaskStatus(container={"unmounted_volumes": [path]}), files)).values()
    assert named == [one.name for one in volumes.all()] * 2
    assert [sorted(os.listdir(volumes.mountpoint(one.name))) for one in volumes.all()] == [
        ["log", "log.~1~"]
    ] * is_saved
