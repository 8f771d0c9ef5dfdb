"""Compatibility of every file that flota stores (base/files/format_versions.py).

Unknown fields are preserved. A newer format version is refused with an error that names both releases. An unreadable
file is never treated as missing.
"""

import io
import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from flota.admin.take_over.journal import Journal as TakeOverJournal
from flota.admin.take_over.journal import Journals
from flota.base.files.format_versions import Unreadable, parse_message
from flota.base.own_version import release
from flota.manager.raft.encryption import KeyRing
from flota.manager.raft.interface import StorageCorrupt
from flota.manager.raft.segment import SegmentWriter, decode_record, encode_record, read_segment
from flota.manager.raft.snapshots import SnapshotFiles
from flota.manager.raft.storage import Storage
from flota.node import record as node_record
from flota.node.paths import CannotStart
from flota.overlay.tasks import interfaces as attachments
from flota.rpc.backups import read_backup, write_backup
from flota.rpc.errors import InvalidArgument
from flota.terminal.failures import CommandFailed
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.objects_pb2 import Task
from flota.v1.process_pb2 import NodeRecord, StoredVersion
from flota.v1.raft_pb2 import LogFileHeader, Member, SnapshotMeta
from flota.v1.store_pb2 import BackupHeader
from flota.v1.types_pb2 import Driver
from flota.worker.images.index.index import ImageRecord, Index, LayerRecord
from flota.worker.logs import archive
from flota.worker.logs.retention import ArchivedLog
from flota.worker.logs.rotation import Rule
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.execution.monitor import Record
from flota.worker.standalone.records import Records
from flota.worker.tasks.journal import Journal
from flota.worker.volumes.store import BrokenVolume, Volumes

NEWER = rf"written by flota 9\.9.* version 2 .* this is flota {release()}, which reads version 1"
# A field that no message has.
STRANGE = bytes([0xF8, 0xFF, 0xFF, 0xFF, 0x0F, 7])


@dataclass(frozen=True)
class Document:
    """A JSON file, with functions that write it, read it (None if missing) and, optionally, rewrite it."""

    file: str
    write: Callable[[Path], Any]
    read: Callable[[Path], Any]
    refusal: type[Exception] = Unreadable
    again: Callable[[Path], Any] | None = None


def member(directory: Path) -> Member | None:
    storage, _ = Storage.open(directory)
    try:
        return storage.member()
    finally:
        storage.close()


def save_member(directory: Path) -> None:
    storage, _ = Storage.open(directory)
    storage.save_member(Member(raft_id=1, node_id="n", address="a:1"))
    storage.close()


def save_take_over(directory: Path) -> None:
    journals = Journals(str(directory))
    with journals.locked("shop"):
        journals.write("shop", TakeOverJournal())


INDEX = Index({"sha256:1": ImageRecord(layers=("sha256:2",))}, {"sha256:2": LayerRecord("d", "sha256:2", 10)})
DOCUMENTS = [
    Document(
        "node.json",
        lambda where: node_record.store(where / "node.json", NodeRecord(listen_address="a:1")),
        lambda where: node_record.load(where / "node.json"),
        CannotStart,
        lambda where: node_record.store(where / "node.json", NodeRecord(listen_address="b:1")),
    ),
    Document(
        "index.json",
        lambda where: INDEX.write(where / "index.json"),
        lambda where: Index.read(where / "index.json").images or None,
        again=lambda where: Index.read(where / "index.json").with_uses({"sha256:1": 1.0}).write(where / "index.json"),
    ),
    Document("record.json", Record("boot", 1, 2, 3, 4).write, Record.read),
    Document("rotation.json", Rule(10, 2).write, Rule.read),
    Document("task.json", lambda where: archive.write_record(where, ArchivedLog("t1")), archive.read_record),
    Document("keys.json", KeyRing.open, KeyRing.open, StorageCorrupt, lambda where: KeyRing.open(where).renew(None)),
    Document("member.json", save_member, member, StorageCorrupt, save_member),
    Document(
        "take-overs/shop.json",
        save_take_over,
        lambda where: Journals(str(where)).read("shop"),
        CommandFailed,
        save_take_over,
    ),
]


@pytest.fixture(params=DOCUMENTS, ids=lambda one: one.file)
def document(request: pytest.FixtureRequest, tmp_path: Path) -> Document:
    request.param.write(tmp_path)
    return request.param  # type: ignore[no-any-return]


def revise(file: Path, **more: Any) -> None:
    file.write_text(json.dumps({**json.loads(file.read_text()), **more}))


def test_unknown_fields_are_ignored_and_preserved(document: Document, tmp_path: Path) -> None:
    file = tmp_path / document.file
    revise(file, installedBy={"release": "9.9"})
    assert document.read(tmp_path) is not None
    if document.again is not None:
        document.again(tmp_path)
    assert json.loads(file.read_text())["installedBy"] == {"release": "9.9"}


def test_the_first_version_of_a_format_is_not_written(document: Document, tmp_path: Path) -> None:
    assert "release" not in json.loads((tmp_path / document.file).read_text())
    assert "version" not in json.loads((tmp_path / document.file).read_text())


def test_a_newer_version_is_refused_and_left_alone(document: Document, tmp_path: Path) -> None:
    file = tmp_path / document.file
    revise(file, version=2, release="9.9")
    before = file.read_bytes()
    with pytest.raises(document.refusal, match=NEWER):
        document.read(tmp_path)
    assert file.read_bytes() == before


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b"\xff", b'{"version": "x"}'])
def test_a_corrupt_file_is_not_treated_as_missing(document: Document, content: bytes, tmp_path: Path) -> None:
    (tmp_path / document.file).write_bytes(content)
    with pytest.raises(document.refusal, match=document.file):
        document.read(tmp_path)
    (tmp_path / document.file).unlink()
    if document.file != "keys.json":
        assert document.read(tmp_path) is None


def test_unknown_nested_fields_of_the_image_index_are_preserved(tmp_path: Path) -> None:
    file = tmp_path / "index.json"
    INDEX.write(file)
    content = json.loads(file.read_text())
    content["layers"]["sha256:2"]["compression"] = "zstd"
    content["images"]["sha256:1"]["signed"] = True
    file.write_text(json.dumps(content))
    Index.read(file).on_disk(["sha256:2"]).with_uses({"sha256:1": 5.0}).write(file)
    content = json.loads(file.read_text())
    assert content["layers"]["sha256:2"]["compression"] == "zstd"
    assert content["images"]["sha256:1"]["signed"] is True


@pytest.mark.parametrize("failed_sync", ["", "a boot"])
def test_stored_layers_have_only_the_fields_that_the_first_release_accepts(tmp_path: Path, failed_sync: str) -> None:
    file, index = tmp_path / "index.json", INDEX.with_failed_sync(INDEX.layers, failed_sync)
    index.write(file)
    [layer] = json.loads(file.read_text())["layers"].values()
    assert set(layer) == {"directory", "diff_id", "size", "boot", "tar_size"}
    assert Index.read(file) == index


# Volumes. An unreadable record may describe data on another disk.


@pytest.mark.parametrize(
    ("content", "told"),
    [({"version": 2, "release": "9.9"}, NEWER), (None, "volume.json is damaged"), (b"", "volume.json is damaged")],
)
async def test_a_volume_with_an_unreadable_record_is_listed_but_never_used_or_pruned(
    content: dict[str, Any] | bytes | None, told: str, tmp_path: Path
) -> None:
    volumes = Volumes(tmp_path)
    bind = Driver(options={"type": "none", "device": "/srv", "o": "bind"})
    await volumes.create("data", bind, {})
    file = tmp_path / "data/volume.json"
    if isinstance(content, dict):
        revise(file, **content)
    else:
        file.write_bytes(content if content is not None else b'{"name": "da')
    before = file.read_bytes()
    for driver in (bind, Driver()):
        with pytest.raises(BadContainer, match=f"volume data is here, but cannot be used: .*{told}"):
            await volumes.create("data", driver, {})
    [found] = volumes.all()
    assert isinstance(found, BrokenVolume)
    assert await volumes.prune(lambda volume: True) == ([], {})
    assert file.read_bytes() == before


async def test_a_volume_with_a_field_of_another_release_keeps_its_options(tmp_path: Path) -> None:
    volumes = Volumes(tmp_path)
    made = await volumes.create("data", Driver(options={"device": "/srv", "o": "bind"}), {"a": "b"})
    revise(tmp_path / "data/volume.json", quota="10g")
    assert volumes.all() == [made]


# Protobuf messages.


def stamped(data: bytes) -> bytes:
    return data + StoredVersion(version=2, release="9.9").SerializeToString()


async def test_message_files_keep_unknown_fields_and_report_unreadable_ones(tmp_path: Path) -> None:
    records = Records(tmp_path, PlainContainer)
    one = PlainContainer(image_id="one")
    for id in ("one", "newer", "empty"):
        await records.save(id, one)
    plain = (tmp_path / "one").read_bytes()
    assert plain == one.SerializeToString()
    (tmp_path / "one").write_bytes(plain + STRANGE)
    (tmp_path / "newer").write_bytes(stamped(plain))
    (tmp_path / "empty").write_bytes(b"")
    [found] = records.all()
    assert found.image_id == "one"
    # Unreadable records are reported, so that their containers are not removed as orphans.
    assert records.unreadable == {"newer", "empty"}
    await records.save("one", found)
    assert (tmp_path / "one").read_bytes() == plain + STRANGE


def test_the_task_journal_keeps_unknown_entries_and_refuses_a_newer_version(tmp_path: Path) -> None:
    file = tmp_path / "journal"
    journal = Journal(file)
    journal.open()
    journal.assigned(Task(id="a"))
    journal.close()
    # An entry of an unknown kind.
    data = b"\x0a\x01a" + STRANGE
    with file.open("ab") as more:
        more.write(_entry(data))
    for _ in range(2):
        journal = Journal(file)
        assert list(journal.open()) == ["a"]
        journal.close()
        assert data in file.read_bytes()
    with file.open("ab") as more:
        more.write(_entry(stamped(b"\x0a\x01a")))
    with pytest.raises(Unreadable, match=NEWER):
        Journal(file).open()


def _entry(data: bytes) -> bytes:
    import struct
    import zlib

    return struct.pack("<II", len(data), zlib.crc32(data)) + data


def test_overlay_attachments_of_a_newer_version_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attachments.namespaces, "is_mounted", lambda path: True)
    attachments.remember(Task(id="a"), tmp_path)
    assert list(attachments.recall(tmp_path)) == ["a"]
    file = tmp_path / "overlay/a"
    file.write_bytes(stamped(file.read_bytes()))
    with pytest.raises(Unreadable, match=NEWER):
        attachments.recall(tmp_path)


def newer_head(path: Path) -> None:
    """Rewrite the header of a Raft file to claim a newer format version."""
    data = path.read_bytes()
    found = decode_record(memoryview(data), 0)
    assert found is not None
    number, payload, end = found
    header = LogFileHeader.FromString(bytes(payload))
    assert header.release == release()
    header.version, header.release = 2, "9.9"
    path.write_bytes(encode_record(number, header.SerializeToString()) + data[end:])


def test_raft_segments_and_snapshots_of_a_newer_version_are_refused(tmp_path: Path) -> None:
    keys = KeyRing.open(tmp_path)
    writer = SegmentWriter(tmp_path, 0, keys)
    writer.append(b"entry")
    writer.close()
    newer_head(writer.path)
    with pytest.raises(StorageCorrupt, match=NEWER):
        list(read_segment(writer.path, 0, None, keys))
    snapshots = SnapshotFiles(tmp_path / "snapshots", keys)
    path = snapshots.save(SnapshotMeta(index=1, term=1), [b"state"])
    newer_head(path)
    with pytest.raises(StorageCorrupt, match=NEWER):
        snapshots.read(path)


def test_a_backup_of_a_newer_version_is_refused() -> None:
    data = b"".join(write_backup(BackupHeader(software="9.9"), [b"state"]))
    with pytest.raises(InvalidArgument, match="file was written by a newer flota in version 2 of its format"):
        read_backup(io.BytesIO(data.replace(b"BACKUP 1", b"BACKUP 2", 1)), "file")


def test_parse_message_accepts_a_supported_version_and_refuses_corrupt_data() -> None:
    assert parse_message(stamped(b""), PlainContainer, "file", 2) is not None
    with pytest.raises(Unreadable, match="file is damaged"):
        parse_message(b"\x0a\xff", PlainContainer, "file")
