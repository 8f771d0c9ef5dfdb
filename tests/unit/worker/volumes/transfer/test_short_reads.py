"""The differ and the applier on files whose reads return fewer bytes than requested."""

import os
from random import Random

import pytest

from flota.worker.volumes.transfer.index import BLOCK, CHUNK
from flota.worker.volumes.transfer.tree import TransferError, UnreadableFile
from tests.unit.worker.volumes.bad_blocks import spoil
from tests.unit.worker.volumes.transfer.trees import Mirror, account

pytestmark = pytest.mark.usefixtures("synced")

ROWS = Random(1).randbytes(CHUNK + 3 * BLOCK)


@pytest.fixture
def source(tmp_path):
    (tmp_path / "source").mkdir()
    (tmp_path / "source/rows").write_bytes(ROWS)
    return tmp_path / "source"


@pytest.mark.parametrize("side", ["source", "copy"])
def test_a_bad_block_fails_the_pass(source, tmp_path, monkeypatch, side):
    mirror = Mirror(source, tmp_path / "copy")
    spoil(monkeypatch, tmp_path / side / "rows", CHUNK + BLOCK)
    with pytest.raises((OSError, TransferError), match="Input/output error"):
        mirror.run()


def test_short_reads_of_a_healthy_file_lose_nothing(source, tmp_path, monkeypatch):
    pread = os.pread
    monkeypatch.setattr(os, "pread", lambda descriptor, length, offset: pread(descriptor, min(length, BLOCK), offset))
    Mirror(source, tmp_path / "copy").run()
    assert (tmp_path / "copy/rows").read_bytes() == ROWS


def test_a_file_that_is_truncated_while_it_is_read_fails_nothing(source, tmp_path, monkeypatch):
    pread = os.pread

    def read(descriptor, length, offset):
        os.truncate(source / "rows", BLOCK + 7)
        return pread(descriptor, length, offset)

    mirror = Mirror(source, tmp_path / "copy")
    monkeypatch.setattr(os, "pread", read)
    mirror.run()
    mirror.run()
    assert (tmp_path / "copy/rows").read_bytes() == ROWS[: BLOCK + 7]


def test_a_pass_names_the_unreadable_file_and_how_far_it_is_readable(source, tmp_path, monkeypatch):
    spoil(monkeypatch, source / "rows", CHUNK + BLOCK)
    with pytest.raises(UnreadableFile) as raised:
        Mirror(source, tmp_path / "copy").run()
    assert (raised.value.path, raised.value.offset) == ("rows", CHUNK)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_the_next_pass_replaces_a_file_that_the_copy_cannot_read(source, tmp_path, monkeypatch, is_deleted):
    Mirror(source, tmp_path / "copy").run()
    with monkeypatch.context() as patch:
        spoil(patch, tmp_path / "copy/rows", CHUNK + BLOCK)
        mirror = Mirror(source, tmp_path / "copy")
    if is_deleted:
        (source / "rows").unlink()
    assert mirror.run() == (0 if is_deleted else len(ROWS))
    assert account(mirror.copy) == account(source)
