"""A project's data folders and shipped files on a node."""

import os
from types import SimpleNamespace

from flota.specs.volumes.volume_labels import SUBFOLDERS
from flota.v1.types_pb2 import Mount
from flota.worker.kept_files.own_copies import has_writes
from flota.worker.runtime.filesystem.project_mounts import prepare_data_folder
from flota.worker.runtime.filesystem.rootfs import container_paths


def test_a_writer_gets_the_subfolders_that_no_file_has_replaced(tmp_path):
    (tmp_path / "logs").touch()
    mount = Mount(volume_labels={SUBFOLDERS: "cache\ncache/views\nlogs\nlogs/old"})
    prepare_data_folder(tmp_path, mount, SimpleNamespace(uid=0, gid=0))
    assert ((tmp_path / "cache/views").is_dir(), (tmp_path / "logs").is_file()) == (True, True)


def test_only_files_that_changed_after_the_creation_are_writes(tmp_path):
    paths = container_paths(tmp_path / "run", tmp_path / "state", tmp_path / "skeleton", "t1")
    assert not has_writes(paths, 0)
    file, record = paths.state / "images/0/upper/content/shop.db", paths.bundle / "record.json"
    for path in (file, record):
        path.parent.mkdir(parents=True)
        path.touch()
    assert not has_writes(paths, 0)
    os.utime(record, (1, 1))
    assert not has_writes(paths, 0), "an empty lock file"
    file.write_text("row")
    assert (has_writes(paths, 0), has_writes(paths, 1)) == (True, False)
