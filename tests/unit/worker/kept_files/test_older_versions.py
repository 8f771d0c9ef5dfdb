"""Older versions of saved files give way on a full disk, and nothing else does."""

import itertools

import pytest

from flota.specs.volumes.volume_labels import DELETED_VERSIONS, SINGLE_FILES
from flota.v1.types_pb2 import Driver
from flota.worker.disk import guard
from flota.worker.kept_files import older_versions, written_copies
from flota.worker.volumes.store import Volume, Volumes
from tests.unit.worker.kept_files.files import read, write

SAVED = "web.saved-app-0123456789ab"


@pytest.fixture
def volumes(tmp_path):
    return Volumes(tmp_path / "volumes")


async def save(volumes, files, name=SAVED):
    await written_copies.merge_into(volumes, write(volumes.directory.parent / "ended", files), name, {})


def room_after(count):
    calls = itertools.count()
    return lambda: next(calls) >= count


async def test_the_oldest_versions_go_until_there_is_room(volumes):
    for text in "1234":
        await save(volumes, {"out/bundle": text, f"upload{text}": text})
    uploads, data = {f"upload{text}": text for text in "1234"}, volumes.mountpoint(SAVED)
    await older_versions.give_way(volumes, older_versions.find(volumes), room_after(0))
    assert len(read(data)) == 8
    await older_versions.give_way(volumes, older_versions.find(volumes), room_after(2))
    assert read(data) == uploads | {"out/bundle": "4", "out/bundle.~3~": "3"}
    await save(volumes, {"out/bundle": "5"})
    assert read(data)["out/bundle.~4~"] == "4"
    await older_versions.give_way(volumes, older_versions.find(volumes), lambda: False)
    assert (read(data), volumes.get(SAVED).labels[DELETED_VERSIONS]) == (uploads | {"out/bundle": "5"}, "4")


async def test_a_programs_own_names_and_the_folders_of_a_conflict_stay(volumes):
    await save(volumes, {"notes": "1", "notes.~1~": "own", "shape/file": "1"})
    await save(volumes, {"notes": "2", "shape": "2"})
    await older_versions.give_way(volumes, older_versions.find(volumes), lambda: False)
    assert read(volumes.mountpoint(SAVED)) == {"notes": "2", "notes.~1~": "own", "shape.~1~/file": "1", "shape": "2"}


async def test_the_newest_version_stays_also_under_a_number(volumes):
    await save(volumes, {"log": "1", "taken": "1"})
    await save(volumes, {"taken": "2"})
    (volumes.mountpoint(SAVED) / "taken").unlink()
    await volumes.create(SAVED, Driver(), {}, "reader")
    for text in "23":
        await save(volumes, {"log": text})
    await older_versions.give_way(volumes, older_versions.find(volumes), lambda: False)
    assert read(volumes.mountpoint(SAVED)) == {"log": "1", "log.~2~": "3", "taken.~1~": "1"}


@pytest.mark.parametrize(
    ("name", "labels", "stays"),
    [
        ("web.app-0123456789ab.replaced-20270101-000000-aaaa", {SINGLE_FILES: "", DELETED_VERSIONS: "0"}, False),
        (SAVED, {}, True),
        ("restored", {DELETED_VERSIONS: "0"}, True),
        (f"{SAVED}.replaced-20270101-000000-aaaa", {DELETED_VERSIONS: "0"}, True),
    ],
)
async def test_the_volumes_of_earlier_releases_and_of_restores_lose_nothing(volumes, name, labels, stays):
    volumes.create_files(Volume(name, "", labels))
    for text in "12":
        await save(volumes, {"log": text}, name)
    await older_versions.give_way(volumes, older_versions.find(volumes), lambda: False)
    assert ("log.~1~" in read(volumes.mountpoint(name))) == stays


@pytest.mark.parametrize(("free", "cache", "stays"), [(80, 0, True), (60, 0, False), (60, 20, True)])
async def test_the_guard_deletes_versions_only_if_the_caches_do_not_end_the_pressure(
    volumes, monkeypatch, free, cache, stays
):
    """With a reserve of 50, a node that has been under pressure gets no task until 75 are free."""
    for text in "12":
        await save(volumes, {"log": text})
    freed = []

    async def collect():
        freed.append(cache)

    monkeypatch.setattr(guard, "_spaces_of", lambda _: [guard.Space("bytes", 1000, free + sum(freed), 50)])
    watching = guard.DiskGuard(volumes.directory.parent, None, None, collect, None, None, volumes)
    assert await watching._delete_older_versions() == stays
    assert ("log.~1~" in read(volumes.mountpoint(SAVED))) == stays
