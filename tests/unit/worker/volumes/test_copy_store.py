"""A worker overwrites or deletes a directory only if it is a copy and another node has its data."""

import pytest

from flota.rpc.errors import FailedPrecondition
from flota.v1.types_pb2 import Mount
from flota.v1.volume_rounds_pb2 import RoundRequest
from flota.v1.volume_transfers_pb2 import AdoptCopyRequest, ReceiveVolumeRequest, RetireVolumeRequest
from flota.worker.runtime.container import BadContainer
from flota.worker.volumes.copies.calls import why_not_sent
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volume, VolumeInUse, Volumes

CREATED = "2026-01-01T00:00:00+00:00"


@pytest.fixture
def copies(tmp_path) -> Copies:
    return Copies(Volumes(tmp_path / "volumes"))


def put(copies: Copies, name: str, **fields) -> None:
    """Create a volume with one file, whose content is the volume's original name."""
    copies.volumes.create_files(Volume(name, CREATED, **fields))
    (copies.volumes.mountpoint(name) / "file").write_text(name)


def contents(copies: Copies) -> dict[str, str]:
    return {path.parents[1].name: path.read_text() for path in copies.volumes.directory.glob("*/_data/file")}


def adoption(serial: int = 5) -> AdoptCopyRequest:
    return AdoptCopyRequest(name="data", home_id="home", epoch=1, serial=serial)


@pytest.mark.parametrize(
    ("sender", "is_kept"),
    [
        ({"epoch": 2}, False),
        ({"epoch": 1}, True),
        ({"epoch": 2, "created": "2026-02-02T00:00:00+00:00"}, True),
        ({"epoch": 3, "promoted_epoch": 2, "promoted_serial": 4}, True),
    ],
    ids=["same volume", "earlier epoch", "other volume", "older copy was promoted"],
)
async def test_a_copy_with_data_that_the_sender_lacks_is_renamed_before_a_transfer(copies, sender, is_kept):
    put(copies, "data.copy", copy_of="home", epoch=2, serial=5)
    await copies._prepare(ReceiveVolumeRequest(name="data", home_id="home", **sender))
    assert contents(copies) == {"data.diverged-2" if is_kept else "data.copy": "data.copy"}


async def test_a_users_volume_with_the_name_of_a_copy_is_not_overwritten(copies):
    put(copies, "data.copy")
    with pytest.raises(FailedPrecondition, match="is no copy"):
        await copies._prepare(ReceiveVolumeRequest(name="data", home_id="home", epoch=1))


def test_a_volume_with_driver_options_is_not_sent(copies):
    put(copies, "data", options={"type": "tmpfs", "device": "tmpfs"})
    with pytest.raises(FailedPrecondition, match="has driver options"):
        copies.source("data", 1)


@pytest.mark.parametrize(("serial", "why"), [(0, "no whole copy"), (4, "has another state")])
async def test_an_incomplete_or_outdated_copy_is_not_adopted(copies, serial, why):
    put(copies, "data.copy", copy_of="home", epoch=1, serial=serial)
    with pytest.raises(FailedPrecondition, match=why):
        await copies.adopt(adoption())


async def test_adoption_renames_a_volume_of_the_same_name_once_no_container_uses_it(copies):
    put(copies, "data.copy", copy_of="home", epoch=1, serial=5)
    put(copies, "data")
    await copies.volumes.hold_existing("container", "data")
    with pytest.raises(VolumeInUse, match="used by container"):
        await copies.adopt(adoption())
    await copies.volumes.release("container")
    assert await copies.adopt(adoption()) == "data.diverged-0"
    assert contents(copies) == {"data": "data.copy", "data.diverged-0": "data"}


async def test_an_adoption_is_not_undone_after_a_container_has_used_the_volume(copies):
    put(copies, "data.copy", copy_of="home", epoch=1, serial=5)
    await copies.adopt(adoption())
    await copies.volumes.hold_existing("container", "data")
    await copies.volumes.release("container")
    await copies.retire(RetireVolumeRequest(name="data", home_id="home", epoch=1, undo=True))
    assert list(contents(copies)) == ["data"]


async def test_a_stale_rename_request_does_not_rename_a_volume_of_a_later_epoch(copies):
    put(copies, "data", epoch=3)
    assert await copies.set_aside("data", epoch=2) == ""
    assert await copies.set_aside("data", epoch=3) == "data.diverged-3"


async def test_no_container_mounts_a_copy(copies):
    put(copies, "data.copy", copy_of="home")
    with pytest.raises(BadContainer, match="is a copy"):
        await copies.volumes.hold("container", Mount(type=Mount.TYPE_VOLUME, source="data.copy"))


async def test_a_copy_is_not_removed_during_a_transfer(copies):
    put(copies, "data.copy", copy_of="home")
    copies.volumes.receiving.add("data.copy")
    with pytest.raises(VolumeInUse, match="being received"):
        await copies.volumes.remove("data.copy")


def test_a_volume_is_not_sent_for_an_earlier_epoch_or_over_a_newer_copy():
    asked = RoundRequest.Volume(name="data", epoch=2, copied_epoch=2, copied_serial=5)
    assert why_not_sent(2, 5, asked) == ""
    assert "later epoch" in why_not_sent(3, 5, asked)
    assert "older than its copy" in why_not_sent(2, 4, asked)
