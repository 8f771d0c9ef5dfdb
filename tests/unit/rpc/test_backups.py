"""Backup files: corruption is detected, and an encrypted backup needs its key."""

import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flota.rpc.backups import Backup, read_backup, write_backup
from flota.rpc.errors import FailedPrecondition, FlotaError, InvalidArgument, PermissionDenied
from flota.v1.store_pb2 import BackupHeader

KEY = b"k" * 32
SNAPSHOT = bytes(range(256)) * 9000


def made(snapshot: bytes = SNAPSHOT, key: bytes = b"") -> bytes:
    # The piece size is deliberately not aligned with the file's part size.
    pieces = (snapshot[at : at + 70_001] for at in range(0, len(snapshot), 70_001))
    return b"".join(write_backup(BackupHeader(cluster_id="c", index=7, objects={"service": 2}), pieces, key))


def read(data: bytes) -> Backup:
    return read_backup(io.BytesIO(data), "file")


@pytest.mark.parametrize("snapshot", [b"", b"x", SNAPSHOT])
def test_a_backup_round_trips(snapshot: bytes) -> None:
    backup = read(made(snapshot))
    assert (backup.header.cluster_id, backup.header.index, backup.header.objects["service"]) == ("c", 7, 2)
    assert not backup.encrypted
    assert backup.snapshot() == snapshot
    assert backup.size == len(made(snapshot))


def test_an_encrypted_backup_needs_its_key() -> None:
    data = made(key=KEY)
    assert SNAPSHOT[:64] not in data
    backup = read(data)
    assert backup.encrypted
    assert backup.header.cluster_id == "c"
    assert backup.snapshot(KEY) == SNAPSHOT
    with pytest.raises(FailedPrecondition, match="give the unlock key that the swarm had then"):
        backup.snapshot()
    with pytest.raises(PermissionDenied, match="does not open the backup"):
        backup.snapshot(b"w" * 32)


def test_a_foreign_or_truncated_file_is_refused() -> None:
    with pytest.raises(InvalidArgument, match=r"^file is not a flota backup"):
        read(b"PK\x03\x04")
    with pytest.raises(InvalidArgument, match=r"^file, offset 15: the backup is cut short"):
        read(made()[:18])


@pytest.mark.parametrize("key", [b"", KEY])
@given(data=st.data())
def test_every_bit_flip_and_truncation_is_detected(key: bytes, data: st.DataObject) -> None:
    whole = made(b"some state" * 20, key)
    at = data.draw(st.integers(0, len(whole) - 1))
    spoilt = bytearray(whole)
    spoilt[at] ^= 1 << data.draw(st.integers(0, 7))
    for bad in (bytes(spoilt), whole[:at]):
        with pytest.raises(FlotaError):
            read(bad)


def test_a_missing_part_is_detected_although_all_other_parts_are_intact() -> None:
    magic, header, _, *rest = write_backup(BackupHeader(), [SNAPSHOT])
    with pytest.raises(InvalidArgument, match="wrong sha256"):
        read(b"".join([magic, header, *rest]))


@pytest.mark.parametrize("order", [(1, 0, 2), (0, 1)], ids=["reordered", "shortened"])
def test_encrypted_parts_open_only_in_their_place(order: tuple[int, ...]) -> None:
    backup = read(made(key=KEY))
    backup._parts = [backup._parts[number] for number in order]
    with pytest.raises(InvalidArgument, match="was altered"):
        backup.snapshot(KEY)


def test_a_header_of_a_newer_format_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as newer_release:
        newer_release.setattr("flota.rpc.backups.VERSION", 2)
        data = made(b"state")
    with pytest.raises(InvalidArgument, match="format"):
        read(data)
