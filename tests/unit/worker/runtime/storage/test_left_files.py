"""Which files count as left in place of a volume."""

import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.worker.runtime.storage import left_files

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
