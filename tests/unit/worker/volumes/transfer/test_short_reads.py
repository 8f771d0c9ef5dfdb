"""The differ and the applier on files whose reads return fewer bytes than requested."""

import errno
import os
from random import Random

import pytest

from flota.worker.volumes.transfer.index import BLOCK, CHUNK
from flota.worker.volumes.transfer.tree import TransferError
from tests.unit.worker.volumes.transfer.trees import Mirror

pytestmark = pytest.mark.usefixtures("synced")

ROWS = Random(1).randbytes(CHUNK + 3 * BLOCK)


@pytest.fixture
def source(tmp_path):
    (tmp_path / "source").mkdir()
    (tmp_path / "source/rows").write_bytes(ROWS)
    return tmp_path / "source"


def spoil(monkeypatch, path, bad_offset):
    """Answer reads of the file as Linux does for a bad block: first with the bytes before it, and then with EIO."""
    pread = os.pread

    def read(descriptor, length, offset):
        if os.readlink(f"/proc/self/fd/{descriptor}") == str(path) and offset <= bad_offset < offset + length:
            if offset == bad_offset:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            length = bad_offset - offset
        return pread(descriptor, length, offset)

    monkeypatch.setattr(os, "pread", read)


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
