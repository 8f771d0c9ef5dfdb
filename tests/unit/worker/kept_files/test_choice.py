"""Which VOLUMEs of an image are kept, and which become a part of a mount."""

import json
import stat

import pytest

from flota.overlay import Sandbox
from flota.specs.syntax.mounts import parse_mount
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import KeptPath
from flota.worker.images.config import ImageConfig
from flota.worker.kept_files import carry_over, choice, implicit_volumes, merged_volumes, places
from flota.worker.runtime.configuration import mount_config
from flota.worker.runtime.container import BadContainer, Container
from flota.worker.runtime.filesystem.rootfs import container_paths


@pytest.fixture
def paths(tmp_path):
    made = container_paths(tmp_path / "run", tmp_path / "tasks", tmp_path, "t1")
    (made.rootfs / "db/data").mkdir(parents=True)
    (made.rootfs / "db/data").chmod(0o750)
    (made.rootfs / "db/code").mkdir()
    (made.rootfs / "db/code/index").write_text("1")
    return made


def chosen(paths, path, *mounts, volume_data=None, **fields):
    task = Task(id="t1", service_id="s1", **{"slot": 1, "merges_image_volumes": True, **fields})
    task.spec.container.mounts.extend(map(parse_mount, mounts))
    container = Container(
        task, ImageConfig(volumes=(path,)), (), Sandbox(None, "", ()), "host", volume_data=volume_data or {}
    )
    choice.choose(container, paths, places.Places(paths.state.parent, paths.skeleton / "volumes"))
    return container


@pytest.mark.parametrize(
    ("path", "mounts", "fields", "outcome"),
    [
        ("/db/data", [], {}, "kept"),
        ("/db/data", ["source=part,target=/db/data/part"], {}, "kept"),
        ("/db/data", ["source=db,target=/db,readonly"], {}, "kept"),
        ("/db/data", ["source=db,target=/db"], {"merges_image_volumes": False}, "kept"),
        ("/db/data", ["source=db,target=/db"], {}, "merged"),
        ("/db/data", ["type=bind,source=/srv,target=/db/"], {}, "merged"),
        ("/db/data", ["source=db,target=/db/data"], {}, ""),
        ("/db/data", ["target=/db"], {}, ""),
        ("/db/data", ["type=tmpfs,target=/db"], {}, ""),
        ("/db/data", [], {"slot": 0}, ""),
        ("/db/data", [], {"job_iteration": {}}, ""),
        ("/db/code", [], {}, ""),
        ("/db/code", ["source=db,target=/db"], {}, ""),
        *((path, [], {}, "") for path in ("/tmp", "/run", "/var/cache/nginx", "/var/log")),
        ("/tmpl", [], {}, "kept"),
    ],
)
def test_only_an_empty_volume_that_may_hold_data_outlasts_its_task(paths, path, mounts, fields, outcome):
    plan = chosen(paths, path, *mounts, **fields).image_volumes
    assert "kept" * (path in plan.kept) + "merged" * (path in plan.merged) == outcome


def test_a_merged_volume_gets_the_mode_of_the_image_until_it_has_files(paths, tmp_path):
    container = chosen(paths, "/db/data", "source=db,target=/db")
    (top := tmp_path / "top").mkdir()
    mounted = [mount_config.directory(container.task.spec.container.mounts[0], str(top))]
    merged_volumes.make_merged(container, paths, mounted, None)
    assert stat.S_IMODE((top / "data").stat().st_mode) == 0o750
    (top / "data").chmod(0o700)
    (top / "data/rows").touch()
    merged_volumes.make_merged(container, paths, mounted, None)
    assert stat.S_IMODE((top / "data").stat().st_mode) == 0o700


def test_a_restore_test_sees_a_merged_volume_in_the_restored_data(paths, tmp_path):
    assert chosen(paths, "/db/data", "target=/db", volume_data={0: tmp_path}).image_volumes.merged == {"/db/data"}


def test_mount_points_are_no_files(tmp_path):
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf/redis.conf").touch()
    assert not places.holds_files(tmp_path)
    (tmp_path / "conf/dump").write_text("1")
    assert places.holds_files(tmp_path)


def test_a_volume_with_other_files_does_not_take_the_place_of_the_directory(paths):
    for data in (paths.state.parent / "t0/volumes/0/_data", paths.skeleton / "volumes/used/_data"):
        data.mkdir(parents=True)
        (data / "rows").write_text("1")
    left = {"directories": {"/db/data": "t0/volumes/0"}}
    container = chosen(paths, "/db/data", "source=new,target=/db/data", inherited_volumes=left)
    assert container.image_volumes.kept == {"/db/data": KeptPath(path="/db/data", volume="new")}
    with pytest.raises(BadContainer, match="the mount of used would hide"):
        chosen(paths, "/db/data", "source=used,target=/db/data", inherited_volumes=left)


def test_a_directory_outside_the_tasks_is_refused(paths):
    with pytest.raises(BadContainer, match="not the directory of a task"):
        chosen(paths, "/db/data", inherited_volumes={"directories": {"/db/data": "../volumes/0"}})


def test_a_container_of_an_earlier_release_keeps_only_the_volumes_that_are_empty_in_its_image(paths):
    targets = enumerate(("/own", "/db/code", "/db/data", "/tmp"))
    mounts = [{"destination": path, "source": f"{paths.state}/volumes/{number}/_data"} for number, path in targets]
    paths.config.write_text(json.dumps({"mounts": [*mounts, {"destination": "/proc"}]}))
    task = Task(id="t1", spec={"container": {"mounts": [parse_mount("target=/own")]}})
    assert carry_over.of_running(task, paths) == {"/db/data": KeptPath(path="/db/data", directory="t1/volumes/2")}


def test_folders_that_are_too_deep_to_search_count_as_files(tmp_path) -> None:
    (top := tmp_path / "top").mkdir()
    for depth in range(30):
        if depth == 10:
            assert not places.holds_files(top)
        (above := tmp_path / "above").mkdir()
        top.rename(above / ("x" * 200))
        above.rename(top)
    assert places.holds_files(top)


def test_only_a_volumes_files_would_hide_others_and_its_mount_points_do_not(paths, tmp_path):
    code, volume = paths.rootfs / "db/code", tmp_path / "volume"
    (volume / "uploads").mkdir(parents=True)
    (volume / "mounted.conf").touch()
    assert not implicit_volumes.would_hide(code, volume)
    (volume / "uploads/picture").write_text("1")
    assert implicit_volumes.would_hide(code, volume)
