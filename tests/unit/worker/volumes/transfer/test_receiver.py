"""A copy has a complete state or says that it has none. The helper programs run in this process."""

import errno
import io
import json
import os
import queue
import socket
import threading
from contextlib import closing, contextmanager, nullcontext, suppress
from random import Random
from types import SimpleNamespace

import pytest

from flota.specs.messages.error_reasons import Reason
from flota.specs.volumes.free_space import Size
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.worker.volumes import space
from flota.worker.volumes.transfer import connection, frames, helper, journal, receiver, sender
from flota.worker.volumes.transfer.differ import Differ, scan
from flota.worker.volumes.transfer.frames import Change
from flota.worker.volumes.transfer.index import BLOCK, CHUNK
from flota.worker.volumes.transfer.sessions import failure
from flota.worker.volumes.transfer.tree import TransferError
from tests.unit.worker.images.nodes import ImageNodes
from tests.unit.worker.volumes.transfer.trees import account, interrupted

pytestmark = pytest.mark.usefixtures("synced")


@pytest.fixture
def copy(tmp_path, synced):
    """A copy with the state 2.5, beside the directory `source`. Its file `rows` contains the serial."""
    for data in (tmp_path / "copy/_data", tmp_path / "source"):
        data.mkdir(parents=True)
        (data / "rows").write_text("5")
    journal.record(tmp_path / "copy", 2, 5)
    return tmp_path / "copy"


def state_of(copy):
    return *journal.state(copy), (copy / "_data/rows").read_text()


@contextmanager
def session(copy, epoch=2, whole=True, held=False, recorded=False):
    def send(serial, fault=""):
        (copy.parent / "source/rows").write_text(str(serial))
        return passes.store(Change(frames.BEGIN, "", epoch + (fault == "epoch")), changes(serial, fault))

    def changes(serial, fault):
        yield from differ.changes(False)
        if fault == "cut":
            raise TransferError("cut")
        yield Change(frames.END, "", serial, (differ.index.digest ^ (fault == "digest")).to_bytes(16))

    passes = receiver.Passes(copy, epoch, whole, held, recorded)
    differ = Differ(copy.parent / "source", scan(passes.directory / "_data", passes.applier.index.seed))
    with closing(passes.applier):
        yield send


@pytest.mark.parametrize(
    ("had", "options", "serial", "fault", "error", "expected"),
    [
        (5, {}, 6, "", "", (2, 6, "6")),
        (5, {"epoch": 3}, 1, "", "", (3, 1, "1")),
        (MOVE_SERIALS, {}, 1, "", "", (2, 1, "1")),
        (0, {"held": True}, 6, "", "", (2, 6, "6")),
        (5, {"whole": False}, 1, "", "", (2, 1, "1")),
        (5, {}, 5, "", "was refused", (2, 5, "5")),
        (MOVE_SERIALS, {"epoch": 1}, 9, "", "was refused", (2, MOVE_SERIALS, "5")),
        (5, {}, 6, "epoch", "was refused", (2, 5, "5")),
        (5, {}, 6, "cut", "cut", (2, 5, "5")),
        (5, {"whole": False}, 6, "cut", "cut", (2, 0, "6")),
        (5, {}, 6, "digest", "differs", (2, 0, "6")),
        (5, {"whole": False}, 6, "digest", "differs", (2, 0, "6")),
    ],
)
def test_a_serial_is_recorded_only_with_its_data(copy, had, options, serial, fault, error, expected, no_open_files):
    journal.record(copy, 2, had)
    with session(copy, **options) as send, pytest.raises(TransferError, match=error) if error else nullcontext():
        send(serial, fault)
    assert (state_of(copy), list(copy.glob("journal*"))) == (expected, [])
    assert error or (copy / "promotion-space").stat().st_size == 512 << 10


def test_a_pass_is_on_disk_before_it_is_applied_and_applied_before_it_is_recorded(copy, synced):
    with session(copy) as send:
        for serial, applied in ((6, "*"), (7, "rows")):
            synced.clear()
            send(serial)
            assert synced[:3] + synced[4:] == ["journal.part", "copy", applied, "copy", "copy"]


@pytest.mark.parametrize(("recorded", "whole", "expected"), [(7, True, 7), (7, False, 7), (6, True, 6)])
def test_a_held_pass_is_applied_only_after_the_managers_have_recorded_it(copy, recorded, whole, expected):
    with session(copy, held=True) as send:
        send(6)
        assert state_of(copy) == (2, 5, "5")
        os.setxattr(copy.parent / "source", "user.history", b"7")
        send(7)
    assert (state_of(copy), journal.held_serial(copy), journal.pending_attribute(copy, "user.history")) == (
        (2, 6, "6"),
        7,
        b"7",
    )
    assert (copy / "promotion-space").stat().st_blocks * 512 > 512 << 10
    assert journal.release(copy, recorded) == (recorded == 7)
    (copy / "journal.part").touch()
    with session(copy, whole=whole) as send:
        assert state_of(copy) == (2, expected, str(expected))
        send(8)
    assert sorted(os.listdir(copy)) == ["_data", "promotion-space", "volume.json"]
    assert (copy / "promotion-space").stat().st_size == 512 << 10


@pytest.mark.parametrize(("recorded", "expected"), [(True, (2, 5, "5")), (False, (2, 9, "9"))])
def test_a_move_does_not_overwrite_the_copy_that_the_managers_know(copy, recorded, expected, synced, no_open_files):
    for is_recorded in (True, recorded):
        with session(copy, whole=False, recorded=is_recorded) as send:
            assert "*" in synced
            send(9)
    assert (state_of(copy), (copy / "incoming").exists()) == (expected, recorded)


@pytest.mark.parametrize(
    ("serial", "cycle", "is_kept"), [(9, "cut", True), (9, "", False), (9, "full", False), (0, "cut", False)]
)
def test_only_a_complete_duplicate_is_kept_until_a_cycle_arrives_or_needs_its_space(
    copy, serial, cycle, is_kept, monkeypatch
):
    with session(copy, whole=False, recorded=True) as send:
        send(serial)
    if cycle == "full":
        monkeypatch.setattr(space, "room", lambda place: Size(0, 0))
    with session(copy) as send, suppress(TransferError):
        send(6, cycle)
    assert (copy / "incoming").exists() == is_kept


@pytest.mark.parametrize("whole", [True, False])
@pytest.mark.parametrize("free", [Size(4095, 99), Size(1 << 20, 0)])
def test_a_full_disk_leaves_the_copy_whole(copy, monkeypatch, free, whole):
    (copy.parent / "source/new").touch()
    monkeypatch.setattr(space, "room", lambda place: free)
    with pytest.raises(space.NoSpace, match="needed"), session(copy, whole=whole, recorded=True) as send:
        send(6)
    assert (state_of(copy), sorted(os.listdir(copy))) == ((2, 5, "5"), ["_data", "volume.json"])


@pytest.mark.parametrize(
    ("change", "free"), [(Change(frames.DATA, data=b"x"), Size(4096, 0)), (Change(frames.PUT), Size(0, 1))]
)
def test_a_meter_allows_exactly_the_free_space(tmp_path, monkeypatch, change, free):
    answers = [Size(0, 0), free, Size(2 * free.bytes, 2 * free.files)]
    monkeypatch.setattr(space, "room", lambda place: answers.pop())
    meter = space.Meter(tmp_path, "the copy")
    for _ in range(3):
        meter.charge(change)
    with pytest.raises(space.NoSpace):
        meter.charge(change)


def test_a_frame_is_read_whole_or_not_at_all(monkeypatch):
    monkeypatch.setattr(frames, "LARGEST_DATA", 4)
    change = Change(frames.PUT, "path", -(1 << 70) + 5, b"data")
    assert frames.read(io.BytesIO(frames.header(change) + change.data)) == change
    with pytest.raises(EOFError):
        frames.read(io.BytesIO(frames.header(change) + b"dat"))
    for large in (change._replace(data=b"large"), change._replace(path="x" * (2 << 20))):
        with pytest.raises(TransferError, match="too large"):
            frames.read(io.BytesIO(frames.header(large)))


@pytest.fixture
def transfer(copy, tmp_path, monkeypatch):
    """A receiver on loopback that awaits node n1. `said` has the messages of both programs."""

    def send(*serials, identity="n1", **changes):
        first = order | {"identity": identities[identity], "source": tmp_path / "source", "node_id": "n2", "port": port}
        passes = ({"epoch": 2, "serial": serial, "settle": False} for serial in serials)
        try:
            with suppress(StopIteration):
                sender.main(iter([first | changes, *passes]).__next__)
        finally:
            while connections:
                connections.pop().close()

    def connect(*arguments, **options):
        connections.append(connection.Connection(*arguments, **options))
        return connections[-1]

    authority, said, connections, ports = ImageNodes(tmp_path, None), [], [], queue.SimpleQueue()
    identities = {name: authority.identity(name).directory for name in ("n1", "n2")}
    monkeypatch.setattr(receiver, "PORTS", [0])
    monkeypatch.setattr(sender, "Connection", connect)
    monkeypatch.setattr(
        helper, "say", lambda **fields: ports.put(fields["port"]) if "port" in fields else said.append(fields)
    )
    order = {"directory": copy, "host": "127.0.0.1", "identity": identities["n2"], "sender_id": "n1", "token": "token"}
    order |= {"epoch": 2, "whole": True, "held": False, "recorded": False, "bytes_per_second": 0}
    thread = threading.Thread(target=receiver.main, args=[lambda: order], daemon=True)
    thread.start()
    port = ports.get(timeout=30)
    yield SimpleNamespace(send=send, said=said)
    thread.join(30)
    assert not thread.is_alive()


def reported_reason(error):
    """Return the code with which a helper's error arrives at its worker."""
    return failure(json.loads(json.dumps(helper.report(error)))).reason


def test_only_the_expected_sender_is_served_and_it_sends_only_differences(copy, transfer):
    source = copy.parent / "source"
    for name in ("first", "second"):
        for directory in (source, copy / "_data"):
            (directory / name).write_bytes(Random(name).randbytes(3 * BLOCK))
    (source / "new").write_bytes(Random(0).randbytes(CHUNK))
    for wrong in ({"token": "other"}, {"identity": "n2"}, {"node_id": "n3"}):
        with pytest.raises(helper.FAILURES):
            transfer.send(6, **wrong)
    with pytest.raises(TransferError, match=r"the receiver says: state 2\.7 was refused") as refusal:
        transfer.send(6, 7, 7)
    assert reported_reason(refusal.value) is Reason.RECEIVER_FAILED
    assert account(copy / "_data") == account(source)
    assert [message["serial"] for message in transfer.said if "serial" in message] == [6, 7]
    assert any("was refused" in message.get("error", "") for message in transfer.said)
    passes = [
        (message["sent_bytes"] // BLOCK, message["seen_bytes"] // BLOCK, message["seen_files"])
        for message in transfer.said
        if "done" in message
    ]
    assert passes == [(32, 38, 5), (0, 38, 5)]


def test_a_sender_is_told_of_the_received_blocks(copy, transfer, monkeypatch):
    content = Random(0).randbytes(CHUNK)
    (copy.parent / "source/new").write_bytes(content)
    with pytest.raises(EOFError):
        journal.stage(
            copy, 2, interrupted([Change(frames.CREATE, "new"), Change(frames.DATA, data=content[: 20 * BLOCK])])
        )
    # The data is split into small frames on any line.
    monkeypatch.setattr(connection, "NEAR_MS", 0)
    transfer.send(6)
    assert account(copy / "_data") == account(copy.parent / "source")
    assert [(said["sent_bytes"] // BLOCK, said["is_slow_line"]) for said in transfer.said if "done" in said] == [
        (12, True)
    ]
    assert not list(copy.glob("journal*"))


def test_a_sender_keeps_to_its_bandwidth_limit(copy, transfer, monkeypatch):
    sleeps = []
    monkeypatch.setattr(connection, "time", SimpleNamespace(monotonic=lambda: 100 + sum(sleeps), sleep=sleeps.append))
    (copy.parent / "source/rows").write_bytes(b"x" * 100_000)
    transfer.send(6, bytes_per_second=100_000)
    assert (min(sleeps), max(sleeps), sum(sleeps)) == (0, pytest.approx(0.02), pytest.approx(0.98))


def test_a_receiver_stops_before_the_disks_reserve(copy, transfer, monkeypatch):
    monkeypatch.setattr(space, "room", lambda place: Size(0, 0))
    (copy.parent / "source/rows").write_text("6")
    with pytest.raises(TransferError, match="too little room for the arriving data") as refusal:
        transfer.send(6)
    assert reported_reason(refusal.value) is Reason.RECEIVER_FULL


def test_a_receiver_behind_nat_waits_for_its_first_port_before_it_takes_another(monkeypatch):
    def create_server(address, family):
        if address[0] or address[1] == receiver.PORTS[0]:
            raise OSError(errno.EADDRNOTAVAIL if address[0] else errno.EADDRINUSE, "failed")
        return address, family, round(sum(sleeps))

    sleeps = []
    monkeypatch.setattr(receiver, "time", SimpleNamespace(monotonic=lambda: 100 + sum(sleeps), sleep=sleeps.append))
    monkeypatch.setattr(socket, "create_server", create_server)
    assert receiver._listen("::1") == (("", receiver.PORTS[1]), socket.AF_INET6, 3)
