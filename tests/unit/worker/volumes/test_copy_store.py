"""A worker overwrites or deletes a directory only if it is a copy and another node has its data."""

import asyncio
import os
import shutil
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace

import pytest

from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.types_pb2 import Mount
from flota.v1.volume_rounds_pb2 import RoundRequest
from flota.v1.volume_transfers_pb2 import (
    AdoptCopyRequest,
    MeasureVolumesRequest,
    PassProgress,
    ReceiveVolumeRequest,
    RetireVolumeRequest,
    SendVolumeRequest,
)
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import copy_store, histories, storage_markers
from flota.worker.volumes.copies.calls import RoundCalls, why_not_sent
from flota.worker.volumes.copies.snapshots import NoState
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volume, VolumeInUse, Volumes
from flota.worker.volumes.transfer import fallback, frames, incoming, journal, sessions
from flota.worker.volumes.transfer.calls import TransferCalls
from flota.worker.volumes.transfer.differ import Differ
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import Index

CREATED = "2026-01-01T00:00:00+00:00"


@pytest.fixture
def copies(tmp_path, synced, replay_in_process, no_open_files) -> Copies:
    return Copies(Volumes(tmp_path / "volumes"), lambda container, volume: container == "reader")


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
        ({"epoch": 2, "created": CREATED, "promoted_epoch": 2, "promoted_serial": 5}, False),
        ({"epoch": 3, "chosen_epoch": 3, "sender": {"created": CREATED, "history": {}}}, True),
        ({"epoch": 1}, True),
        ({"epoch": 2, "created": "2026-02-02T00:00:00+00:00"}, True),
        ({"epoch": 3, "promoted_epoch": 2, "promoted_serial": 4}, True),
    ],
    ids=[
        "same volume",
        "equal copy was promoted",
        "given up",
        "earlier epoch",
        "other volume",
        "older copy was promoted",
    ],
)
async def test_a_copy_with_data_that_the_sender_lacks_is_renamed_before_a_transfer(copies, sender, is_kept):
    put(copies, "data.copy", copy_of="home", epoch=2, serial=5)
    await copies._prepare(ReceiveVolumeRequest(name="data", home_id="home", **sender))
    assert contents(copies) == {"data.diverged-2" if is_kept else "data.copy": "data.copy"}


@pytest.mark.parametrize(("serial", "kept"), [(5, {"data.diverged-1": "data.copy"}), (0, {})])
async def test_a_move_keeps_the_sources_whole_copy_of_an_earlier_volume_of_that_name(copies, serial, kept):
    put(copies, "data.copy", copy_of="home", epoch=1, serial=serial)
    copies.volumes.create_files(Volume("data", "2026-02-02T00:00:00+00:00"))
    await copies.mark_as_sent("data", 2)
    await copies.retire(RetireVolumeRequest(name="data", home_id="home", epoch=2, serial=9))
    assert contents(copies) == kept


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


def records(copies):
    return {found.name: (found.copy_of, found.epoch, found.serial) for found in copies.volumes.all()}


def fill(copies, wanted):
    """Create volumes, and return a list that gets their records at each announced change."""
    for name, (copy_of, epoch, serial) in wanted.items():
        put(copies, name, copy_of=copy_of, epoch=epoch, serial=serial)
    announced = [copies.volumes.all()]
    copies.volumes.changed = lambda: announced.append(copies.volumes.all())
    return announced


LAST_PASS = MOVE_SERIALS + 1


@pytest.mark.parametrize(
    ("before", "new_epoch", "expected"),
    [
        ({"data.copy": ("home", 1, 5)}, 0, {"data": ("", 2, 5)}),
        ({"data.copy": ("home", 1, 6)}, 4, {"data": ("", 4, 5)}),
        ({"data": ("", 2, 5)}, 0, {"data": ("", 2, 5)}),
        ({"data": ("home", 1, 5)}, 0, {"data": ("", 2, 5)}),
        ({"data": ("home", 1, 6)}, 2, {"data": ("", 2, 5)}),
        ({"data": ("", 1, 5), "data.copy": ("home", 0, 3)}, 2, {"data": ("", 2, 5), "data.copy": ("home", 0, 3)}),
        ({"data": ("", 1, 5), "data.copy": ("home", 1, 5)}, 2, {"data": ("", 2, 5), "data.diverged-1": ("", 1, 5)}),
        ({"data.copy": ("home", 1, 6)}, 0, None),
        ({"data.copy": ("home", 2, 6)}, 2, None),
        ({"data": ("", 1, 4)}, 2, None),
        ({}, 2, None),
        ({"data.copy": ("home", 1, 4)}, 2, None),
    ],
)
async def test_an_adoption_can_be_repeated_and_only_a_promotion_takes_a_later_cycle(
    copies, before, new_epoch, expected, synced
):
    announced, request = fill(copies, before), adoption()
    request.new_epoch = new_epoch
    with nullcontext() if expected else pytest.raises(FailedPrecondition):
        await copies.adopt(request)
    assert (records(copies), announced[-1]) == (expected or before, copies.volumes.all())
    assert ("volumes" in synced) == bool(expected)


def keep_fallback(directory):
    """Do what a release before 0.7.0 did before a move overwrote a whole copy."""
    if (state := journal.state(directory))[1]:
        shutil.copytree(directory / "_data", directory / "fallback/_data")
        journal.record(directory / "fallback", *state)


@pytest.fixture(params=["current layout", "0.6.0"])
def receive_move(copies, request):
    """Create a copy, and let a move send up to the given state. Returns the histories of the two."""

    def receive(serial, epoch=1):
        put(copies, "data.copy", copy_of="home", epoch=1, serial=5)
        directory = copies.volumes.directory / "data.copy"
        earlier = copies.volumes.branches.advance(directory / "_data")
        if request.param == "0.6.0":
            keep_fallback(directory)
        else:
            directory = incoming.prepare(directory)
        (directory / "_data/file").write_text("moved")
        later = copies.volumes.branches.advance(directory / "_data")
        journal.record(directory, epoch, serial)
        return earlier, later

    return receive


async def test_a_promotion_of_the_copy_keeps_the_last_pass_of_a_failed_move(copies, receive_move):
    receive_move(LAST_PASS)
    for _ in range(2):
        await copies.adopt(adoption(LAST_PASS))
        assert contents(copies) == {"data": "moved", "data.copy": "data.copy"}
    await copies.adopt(AdoptCopyRequest(name="data", home_id="home", epoch=1, serial=5, new_epoch=2))
    assert contents(copies) == {"data": "data.copy", "data.diverged-1": "moved"}
    assert sorted(os.listdir(copies.volumes.directory / "data")) == ["_data", "volume.json"]


@pytest.mark.parametrize("new_epoch", [2, 3])
async def test_neither_a_repetition_nor_the_move_undoes_the_promotion_of_a_last_pass(copies, receive_move, new_epoch):
    receive_move(LAST_PASS)
    for _ in range(2):
        await copies.adopt(
            AdoptCopyRequest(name="data", home_id="home", epoch=1, serial=LAST_PASS, new_epoch=new_epoch)
        )
        await copies.retire(RetireVolumeRequest(name="data", home_id="home", epoch=1, serial=LAST_PASS, undo=True))
    await copies.discard_replaced_copy("data")
    assert (contents(copies), records(copies)) == ({"data": "moved"}, {"data": ("", new_epoch, LAST_PASS)})


@pytest.mark.parametrize(
    ("sent", "measured", "is_receiving", "is_kept"),
    [(0, 5, False, False), (LAST_PASS, LAST_PASS, False, False), (LAST_PASS, 5, False, True), (0, 5, True, True)],
    ids=["unfinished", "complete", "completed since", "in use"],
)
async def test_a_duplicate_is_discarded_only_as_it_was_measured(
    copies, receive_move, sent, measured, is_receiving, is_kept
):
    receive_move(sent)
    await copies.open_earlier_layout("data")
    async with copies.volumes.lock("data.copy") if is_receiving else nullcontext():
        await copies.discard_duplicate("data", 1, measured)
    assert (copies.volumes.directory / "data.copy/incoming").exists() == is_kept
    assert (contents(copies), records(copies)) == ({"data.copy": "data.copy"}, {"data.copy": ("home", 1, 5)})


async def test_a_home_keeps_a_copy_with_writes_that_its_volume_lacks(copies, receive_move):
    receive_move(LAST_PASS)
    await copies.adopt(adoption(LAST_PASS))
    copies.volumes.branches.end(copies.volumes.mountpoint("data.copy"))
    copies.volumes.branches.advance(copies.volumes.mountpoint("data.copy"))
    await copies.discard_replaced_copy("data")
    assert list(records(copies)) == ["data", "data.copy"]


async def test_a_last_pass_and_its_copy_are_both_set_aside(copies, receive_move):
    receive_move(LAST_PASS)
    await copies._prepare(ReceiveVolumeRequest(name="data", home_id="home"))
    assert contents(copies) == {"data.diverged-1": "moved", "data.diverged-1-2": "data.copy"}
    assert records(copies)["data.diverged-1-2"] == ("", 1, 5)


@pytest.mark.parametrize("held", [False, True])
def test_a_copy_reports_the_history_of_an_unapplied_pass(copies, held):
    fill(copies, {"source": ("", 1, 5), "data.copy": ("home", 1, 4)})
    history = copies.volumes.branches.advance(source := copies.volumes.mountpoint("source"))
    changes = [*Differ(source, Index()).changes(False), Change(frames.END, "", 5)]
    journal.stage(copies.volumes.directory / "data.copy", 1, changes, held)
    assert copies.state(copies.volumes.get("data.copy")).history == history


@pytest.mark.parametrize("then", ["adoption", "divergence"])
async def test_a_held_pass_is_applied_before_a_copy_is_renamed(copies, then):
    put(copies, "data.copy", copy_of="home", epoch=1, serial=4)
    journal.stage(
        copies.volumes.directory / "data.copy", 1, [Change(frames.REMOVE, "file"), Change(frames.END, "", 5)], held=True
    )
    await (
        copies.adopt(adoption())
        if then == "adoption"
        else copies._prepare(ReceiveVolumeRequest(name="data", home_id="home"))
    )
    assert contents(copies) == {}


@pytest.mark.parametrize(
    ("before", "request_fields", "expected"),
    [
        ({"data": ("", 1, 5), "data.copy": ("home", 0, 3)}, {"serial": 9}, {"data.copy": ("home", 1, 9)}),
        (
            {"data": ("", 1, 5), "data.copy": ("home", 1, 6)},
            {"serial": 9},
            {"data.copy": ("home", 1, 9), "data.diverged-1": ("", 1, 6)},
        ),
        ({"data": ("", 2, 5)}, {}, None),
        ({"data": ("", 0, 0), "data.copy": ("home", 2, 9)}, {"epoch": 2}, None),
        ({"data": ("", 2, MOVE_SERIALS)}, {"undo": True}, {"data.copy": ("home", 1, MOVE_SERIALS)}),
        ({"data": ("", 2, LAST_PASS)}, {"undo": True, "serial": LAST_PASS}, {"data.copy": ("home", 1, LAST_PASS)}),
        ({"data": ("", 2, 5)}, {"undo": True, "serial": 6}, None),
        ({"data": ("", 2, 0)}, {"undo": True}, None),
        ({"data": ("", 3, 5)}, {"undo": True}, None),
    ],
)
async def test_only_the_volume_of_the_request_becomes_a_copy(copies, before, request_fields, expected):
    fill(copies, before)
    await copies.mark_as_sent("data", 1)
    await copies.retire(RetireVolumeRequest(**{"name": "data", "home_id": "home", "epoch": 1} | request_fields))
    assert records(copies) == (expected or before)
    assert (copies.volumes.directory / "data.copy/promotion-space").exists() == bool(expected)


async def test_a_volume_is_retired_once_it_was_sent_and_has_no_writer(copies, monkeypatch):
    monkeypatch.setattr(copy_store, "_RELEASE_LIMIT", 0.0)
    put(copies, "data", serial=5)
    keep_fallback(copies.volumes.directory / "data")
    request = RetireVolumeRequest(name="data", home_id="home", epoch=1)
    for container in ("reader", "writer"):
        await copies.volumes.hold_existing(container, "data")
    for error in ("could not mark", "used by writer$"):
        with pytest.raises(FailedPrecondition, match=error):
            await copies.retire(request)
        await copies.mark_as_sent("data", 1)
    await copies.volumes.release("writer")
    await copies.retire(request)
    assert (list(records(copies)), copies.volumes.users("data.copy")) == (["data.copy"], set())
    assert not fallback.exists(copies.volumes.directory / "data.copy")


async def test_a_former_home_keeps_each_volume_that_has_files(copies):
    announced = fill(
        copies, {"data": ("", 1, 5), "data.diverged-1": ("", 1, 4), "empty": ("", 1, 5), "copy": ("home", 1, 5)}
    )
    (copies.volumes.mountpoint("empty") / "file").unlink()
    assert [await copies.set_aside(name, 1) for name in ("data", "empty", "copy", "none")] == [
        "data.diverged-1-2",
        "",
        "",
        "",
    ]
    assert [found.name for found in announced[-1]] == ["copy", "data.diverged-1", "data.diverged-1-2"]


@pytest.mark.parametrize("name", ["data", "data.copy"])
async def test_no_transfer_begins_over_a_later_state(copies, name):
    put(copies, name, copy_of="home", epoch=1, serial=5)
    request = ReceiveVolumeRequest(name="data", home_id="home", epoch=1, sender={"created": CREATED, "history": {}})
    with pytest.raises(FailedPrecondition, match="has a later state"):
        async with copies.receiving(None, "", request):
            pass
    assert contents(copies) == {name: name}


async def test_no_transfer_begins_from_a_sender_without_the_volume(copies):
    put(copies, "data.copy", copy_of="home", epoch=1, serial=5)
    with pytest.raises(FailedPrecondition, match="has no readable volume"):
        async with copies.receiving(None, "", ReceiveVolumeRequest(name="data", home_id="home", epoch=1, sender={})):
            pass


async def test_a_move_keeps_a_copy_whose_later_state_is_still_in_its_journal(copies):
    put(copies, "data", epoch=1, serial=5)
    put(copies, "data.copy", copy_of="home", epoch=1, serial=5)
    journal.stage(copies.volumes.directory / "data.copy", 1, [Change(frames.END, "", 6)])
    await copies.mark_as_sent("data", 1)
    await copies.retire(RetireVolumeRequest(name="data", home_id="home", epoch=1, serial=9))
    assert contents(copies) == {"data.copy": "data", "data.diverged-1": "data.copy"}


@pytest.mark.parametrize("place", ["fallback/_data", "unmounted"])
async def test_a_former_home_keeps_a_volume_whose_files_are_elsewhere(copies, place):
    put(copies, "data", epoch=1)
    data = copies.volumes.mountpoint("data")
    if place == "unmounted":
        storage_markers.advance(data.parent, False)
    (data.parent / place).mkdir(parents=True)
    data.rename(data.parent / place)
    data.mkdir()
    assert await copies.set_aside("data", 1) == "data.diverged-1"


async def test_swapped_storage_is_neither_sent_nor_adopted(copies):
    for name in ("data", "data.copy"):
        put(copies, name, copy_of="home" * (name != "data"), epoch=1, serial=5)
        storage_markers.advance(copies.volumes.directory / name, False)
        shutil.rmtree(copies.volumes.mountpoint(name))
    for name, error in (("data", FailedPrecondition), ("data.copy", NotFound), ("none", NotFound)):
        with pytest.raises(error):
            copies.source(name, 1)
    with pytest.raises(FailedPrecondition, match="copy of volume data is missing"):
        await copies.adopt(adoption())


@pytest.mark.parametrize("states_only", [False, True])
async def test_a_node_describes_its_volumes_and_copies(copies, states_only, monkeypatch):
    put(copies, "data", labels={"a": "b"}, epoch=1, serial=5)
    fill(copies, {"data.copy": ("home", 1, 4), "disk": ("", 0, 0), "disk.copy": ("", 0, 0)})
    monkeypatch.setattr(mounts, "is_mounted", lambda path: path.parent.name == "disk")
    for name in ("held-6", "journal"):
        (copies.volumes.directory / "data.copy" / name).touch()
    await copies.volumes.hold_existing("writer", "data")
    request = MeasureVolumesRequest(names=["data", "disk", "none"], states_only=states_only)
    found = await TransferCalls(copies, None, None).MeasureVolumes(request, None)
    data, copy, disk = found.volumes["data"], found.copies["data"], found.volumes["disk"]
    assert (data.serial, data.labels, data.users, data.files) == (5, {"a": "b"}, ["writer"], 0 if states_only else 2)
    assert (copy.serial, copy.held_serial, copy.has_journal, data.HasField("synced_at")) == (4, 6, True, False)
    assert (disk.obstacle, disk.files, disk.HasField("history")) == ("a disk is mounted at volume disk", 0, False)
    assert "is no copy" in found.copies["disk"].obstacle


@pytest.fixture
def passes(copies, monkeypatch):
    """For each pass: its address, its serial, the number of states in the history, and whether the volume is locked."""

    @asynccontextmanager
    async def sending(identity, source, peer, rate):
        async def send_pass(epoch, serial, settle):
            if peer.node_id == "full":
                raise Unavailable("no space")
            count = sum(branch.count for branch in histories.read(source).branches)
            sent.append((peer.host, serial, count, copies.volumes.lock("data").locked()))
            yield PassProgress(done=True)

        yield SimpleNamespace(send_pass=send_pass)

    sent = []
    monkeypatch.setattr(sessions, "sending", sending)
    return sent


async def way_to(identity, node_id, host, port):
    return "way"


async def stream(requests):
    for request in requests:
        yield request


async def test_only_the_last_pass_of_a_move_locks_the_volume_and_counts_as_a_state(copies, passes):
    put(copies, "data")
    await copies.volumes.hold_existing("reader", "data")
    calls = TransferCalls(copies, None, lambda: (None, ""), way_to)
    requests = stream(SendVolumeRequest(name="data", serial=serial) for serial in (0, 9))
    assert [progress.users async for progress in calls.SendVolume(requests, None)] == [["reader"]] * 2
    assert passes == [("way", 0, 0, False), ("way", 9, 1, True)]


@pytest.mark.parametrize(("had", "expected"), [((2, 5), 7), ((2, 9), 9), ((1, 9), 7), ((2, MOVE_SERIALS), 7)])
async def test_a_sync_cycle_is_recorded_beside_the_data_before_it_is_sent(copies, passes, tmp_path, had, expected):
    async def renew(snapshot, pause):
        if not pause:
            raise NoState("busy")

    async def cycles(*pauses, epoch=2, peers=1):
        targets = [{"node_id": name, "peers": [{"node_id": name}] * peers} for name in ("b", "full")]
        requests = (
            RoundRequest(volumes=[{"name": "data", "epoch": epoch}], serial=7, pause_seconds=pause, targets=targets)
            for pause in pauses
        )
        return [outcome.no_state or dict(outcome.faults) async for outcome in calls.CopyVolumes(stream(requests), None)]

    fill(copies, {"data": ("", *had)})
    keep_fallback(directory := copies.volumes.directory / "data")
    snapshots = SimpleNamespace(renew=renew, kept=lambda names: nullcontext(SimpleNamespace(paths=[tmp_path])))
    calls = RoundCalls(copies, snapshots, lambda: None, way_to)
    assert (await cycles(), await cycles(0, 1)) == ([], ["busy", {"full": "no space"}])
    with pytest.raises(FailedPrecondition, match="later epoch"):
        await cycles(1, epoch=1)
    with pytest.raises(InvalidArgument):
        await cycles(1, peers=2)
    assert (passes, records(copies)) == ([("way", 7, 1, False)], {"data": ("", 2, expected)})
    assert (storage_markers.recorded(directory).generation, fallback.exists(directory)) == (1, False)


async def test_an_adoption_stops_the_receiver_which_has_first_finished_the_journal(copies, monkeypatch):
    killed = asyncio.Event()
    monkeypatch.setattr(
        sessions, "receiving", lambda *_: nullcontext(SimpleNamespace(helper=SimpleNamespace(kill=killed.set)))
    )
    put(copies, "data.copy", copy_of="former home", epoch=1, serial=4)
    journal.stage(copies.volumes.directory / "data.copy", 1, [Change(frames.END, "", 5)])
    async with copies.receiving(None, "", ReceiveVolumeRequest(name="data", home_id="home", epoch=1)):
        assert (records(copies), copies.volumes.receiving) == ({"data.copy": ("home", 1, 5)}, {"data.copy"})
        adopting = asyncio.create_task(copies.adopt(adoption()))
        await killed.wait()
    await adopting
    assert (list(records(copies)), copies.volumes.receiving) == (["data"], set())


async def test_a_retirement_waits_for_the_writer_and_then_checks_the_volume_again(copies):
    def only_reads(container, name):
        copies.volumes.write(Volume(name, CREATED, epoch=2))
        (copies.volumes.directory / name / "users" / container).unlink()
        return False

    put(copies, "data", epoch=1)
    await copies.mark_as_sent("data", 1)
    await copies.volumes.hold_existing("writer", "data")
    await Copies(copies.volumes, only_reads).retire(RetireVolumeRequest(name="data", home_id="home", epoch=1))
    assert records(copies) == {"data": ("", 2, 0)}


@pytest.mark.parametrize(
    ("recorded", "expected"),
    [((1, 0), (1, 5, 0)), ((1, LAST_PASS), (1, LAST_PASS, 5)), ((2, LAST_PASS), (2, LAST_PASS, 0))],
)
async def test_a_copy_reports_its_complete_states_during_a_move(copies, receive_move, recorded, expected):
    earlier, later = receive_move(recorded[1], epoch=recorded[0])
    answer = await TransferCalls(copies, None, None).MeasureVolumes(MeasureVolumesRequest(names=["data"]), None)
    state = answer.copies["data"]
    assert (state.epoch, state.serial, state.fallback_serial) == expected
    assert state.history == (later if recorded[1] else earlier)


@pytest.mark.parametrize(("serial", "name"), [(5, "data.diverged-1"), (0, "data.copy")])
async def test_a_copy_of_an_earlier_volume_is_kept_only_if_it_has_a_whole_state(copies, serial, name):
    announced = fill(copies, {"data.copy": ("home", 1, serial)})
    keep_fallback(directory := copies.volumes.directory / "data.copy")
    journal.record(directory, 1, 0)
    await copies._prepare(
        ReceiveVolumeRequest(name="data", home_id="home", epoch=1, created="2026-02-02T00:00:00+00:00")
    )
    assert (contents(copies), announced[-1]) == ({name: "data.copy"}, copies.volumes.all())
    assert not list(copies.volumes.directory.glob("*/fallback"))


async def test_a_volume_from_a_read_only_disk_is_not_reported_as_retired(copies, monkeypatch):
    fill(copies, {"data": ("", 2, 5), "data.copy": ("home", 1, 3)})
    monkeypatch.setattr(copies.volumes, "is_read_only", lambda: True)
    await copies.mark_as_sent("data", 2)
    with pytest.raises(FailedPrecondition, match="could not mark"):
        await copies.retire(RetireVolumeRequest(name="data", home_id="home", epoch=2))


async def test_a_transfer_first_undoes_an_adoption_and_releases_the_recorded_pass(copies, monkeypatch):
    monkeypatch.setattr(sessions, "receiving", lambda *_: nullcontext())
    put(copies, "data", epoch=2, serial=4)
    journal.stage(copies.volumes.directory / "data", 1, [Change(frames.END, "", 5)], held=True)
    async with copies.receiving(
        None, "", ReceiveVolumeRequest(name="data", home_id="home", epoch=1, recorded_serial=5)
    ):
        journal.replay(copies.volumes.directory / "data.copy")
    assert records(copies) == {"data.copy": ("home", 1, 5)}


@pytest.mark.parametrize(
    ("created", "chosen_epoch", "name"),
    [(CREATED, 2, "data.diverged-1"), (CREATED, 1, "data"), ("2026-02-02T00:00:00+00:00", 2, "data")],
    ids=["given up", "not given up", "other volume"],
)
async def test_a_transfer_renames_only_a_volume_that_a_failover_gave_up(
    copies, monkeypatch, created, chosen_epoch, name
):
    monkeypatch.setattr(sessions, "receiving", lambda *_: nullcontext())
    put(copies, "data", epoch=1, serial=4)
    request = ReceiveVolumeRequest(name="data", home_id="home", epoch=2, created=created, chosen_epoch=chosen_epoch)
    async with copies.receiving(None, "", request):
        assert contents(copies) == {name: "data"}


async def test_a_path_is_refused_as_a_volume_name(copies):
    put(copies, "data")
    name = "../volumes/data"
    for call in (
        lambda: copies.adopt(AdoptCopyRequest(name=name)),
        lambda: copies.retire(RetireVolumeRequest(name=name)),
        lambda: copies.set_aside(name, 1),
        lambda: copies.volumes.hold_existing("backup", name),
        lambda: copies.volumes.remove(name),
    ):
        with pytest.raises((BadContainer, NotFound)):
            await call()
    assert contents(copies) == {"data": "data"}


@pytest.mark.parametrize("field", ["home_id", "sender_node_id"])
async def test_a_transfer_needs_a_home_and_a_sender(copies, field):
    with pytest.raises(InvalidArgument):
        await anext(TransferCalls(copies, None, None).ReceiveVolume(ReceiveVolumeRequest(**{field: "id"}), None))


async def test_a_prune_keeps_the_states_that_no_manager_can_compare(copies):
    async def ask(names):
        raise Unavailable("no answer")

    fill(copies, {"plain": ("", 0, 0), "moved": ("", 2, 5), "db.copy": ("home", 1, 5), "db.diverged-0": ("", 0, 0)})
    copies.volumes.kept_by_managers = ask
    gone, kept = await copies.volumes.prune(lambda volume: True)
    assert gone == ["plain"]
    assert kept.keys() == contents(copies).keys()


@pytest.mark.parametrize(("serial", "name"), [(5, "data.diverged-1"), (4, "data.copy")])
async def test_a_copy_is_set_aside_only_in_the_state_that_was_compared(copies, serial, name):
    put(copies, "data.copy", copy_of="home", epoch=1, serial=5)
    await copies.set_copy_aside("data", 1, serial)
    assert list(contents(copies)) == [name]
