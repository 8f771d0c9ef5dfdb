"""A restore in place swaps all its volumes or none."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.v1.objects_pb2 import VolumeSwap
from flota.v1.types_pb2 import Driver
from flota.worker.volumes import copy_store, histories, origins, storage_markers
from flota.worker.volumes.backups.swap import swap
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volumes

pytestmark = pytest.mark.usefixtures("synced")

NFS = {"type": "nfs", "device": ":/wal"}
SWAPS = [VolumeSwap(name=name, restored=f"{name}.restored", kept=f"{name}.kept") for name in ("rows", "wal")]


async def volumes_to_swap(tmp_path) -> Volumes:
    volumes = Volumes(tmp_path)
    for name in (name for one in SWAPS for name in (one.name, one.restored)):
        await volumes.create(name, Driver(), {"of": name})
        (volumes.mountpoint(name) / "file").write_text(name)
    return volumes


def contents(volumes):
    return {one.name: (volumes.mountpoint(one.name) / "file").read_text() for one in volumes.all()}


@pytest.mark.parametrize("renames", range(4))
async def test_an_interrupted_swap_is_finished_by_the_next_call(tmp_path, monkeypatch, renames):
    volumes, rename, done = await volumes_to_swap(tmp_path), Path.rename, []

    def failing(path, new):
        if path.name == "_data":
            done.append(path)
            if len(done) == renames + 1:
                raise OSError("interrupted")
        return rename(path, new)

    monkeypatch.setattr(Path, "rename", failing)
    with pytest.raises(Unavailable):
        await swap(Copies(volumes), SWAPS)
    for _ in range(2):
        await swap(Copies(volumes), SWAPS)
    assert contents(volumes) == {"rows": "rows.restored", "wal": "wal.restored", "rows.kept": "rows", "wal.kept": "wal"}
    assert volumes.get("rows").labels == {"of": "rows"}


@pytest.mark.parametrize(("used", "released"), [("wal", False), ("wal.restored", True)])
async def test_no_volume_is_swapped_if_one_is_in_use_or_was_changed(tmp_path, monkeypatch, used, released):
    monkeypatch.setattr(copy_store, "_RELEASE_LIMIT", 0.0)
    volumes = await volumes_to_swap(tmp_path)
    before = contents(volumes)
    await volumes.hold_existing("container", used)
    if released:
        await volumes.release("container")
    with pytest.raises(FailedPrecondition, match=f"volume {used} "):
        await swap(Copies(volumes), SWAPS)
    assert contents(volumes) == before


async def test_a_swap_is_durable_and_announced(tmp_path, synced):
    volumes, announced = await volumes_to_swap(tmp_path), []
    volumes.changed = lambda: announced.append(contents(volumes))
    synced.clear()
    await swap(Copies(volumes), SWAPS[:1])
    assert (synced[0], synced[-1], announced[-1]["rows"]) == (tmp_path.name, "rows", "rows.restored")


@pytest.mark.parametrize(
    ("change", "words"), [({"copy_of": "other"}, "volume wal is missing"), ({"options": NFS}, "has driver options")]
)
async def test_no_volume_is_swapped_if_one_is_a_copy_or_a_share(tmp_path, change, words):
    volumes = await volumes_to_swap(tmp_path)
    volumes.write(replace(volumes.get("wal"), **change))
    with pytest.raises(FailedPrecondition, match=words):
        await swap(Copies(volumes), SWAPS)
    assert (volumes.mountpoint("rows") / "file").read_text() == "rows"


@pytest.mark.parametrize(
    ("names", "words"), [({"restored": "gone"}, "volume gone is missing"), ({"kept": "a b"}, "invalid volume name")]
)
async def test_a_swap_needs_its_download_and_valid_names(tmp_path, names, words):
    volumes = await volumes_to_swap(tmp_path)
    before = contents(volumes)
    one = VolumeSwap(**{"name": "wal", "restored": "wal.restored", "kept": "wal.kept"} | names)
    with pytest.raises(FailedPrecondition, match=words):
        await swap(Copies(volumes), [one])
    assert contents(volumes) == before


async def test_an_undo_accepts_data_that_was_mounted(tmp_path):
    volumes = await volumes_to_swap(tmp_path)
    await volumes.hold_existing("container", "wal.restored")
    await volumes.release("container")
    await swap(Copies(volumes), [VolumeSwap(name="wal", restored="wal.restored", kept="wal.kept", undo=True)])
    assert contents(volumes)["wal"] == "wal.restored"


async def test_the_marks_of_the_former_data_do_not_apply_to_the_restored_data(tmp_path):
    volumes = await volumes_to_swap(tmp_path)
    directory = volumes.mountpoint("rows").parent
    (directory / "filling").touch()
    storage_markers.advance(directory, is_shared=False)
    await swap(Copies(volumes), SWAPS)
    assert not (directory / "filling").exists()
    assert storage_markers.fault(directory) == ""


async def test_the_kept_and_the_restored_data_have_a_history_that_only_the_record_had(tmp_path):
    volumes = await volumes_to_swap(tmp_path)
    data = volumes.mountpoint("rows")
    history = histories.Branches().advance(data)
    os.removexattr(data, histories.attribute())
    await swap(Copies(volumes), SWAPS)
    assert histories.read(volumes.mountpoint("rows.kept")) == history
    assert histories.duplicate(data) == history.SerializeToString().hex()


async def test_the_record_gets_the_history_of_the_restored_data(tmp_path):
    volumes = await volumes_to_swap(tmp_path)
    history = histories.Branches().advance(volumes.mountpoint("rows.restored"))
    await swap(Copies(volumes), SWAPS)
    os.removexattr(volumes.mountpoint("rows"), histories.attribute())
    assert histories.read(volumes.mountpoint("rows")) == history


@pytest.mark.parametrize("former", [[], ["2026-01-01T00:00:00+00:00"]])
async def test_a_volume_keeps_the_origins_of_its_earlier_backups(tmp_path, former):
    volumes = await volumes_to_swap(tmp_path)
    directory, volume = volumes.directory / "rows", volumes.get("rows")
    origins.record(directory, volume, former)
    await swap(Copies(volumes), SWAPS)
    assert origins.recorded(directory, volume) == former
