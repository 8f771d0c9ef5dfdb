"""Whatever a layer is compressed with, it is told by how it begins."""

import io
import struct

import zstandard

from flota.worker.images.compression import is_compressed, plain


def test_zstd_that_begins_with_a_frame_to_be_skipped() -> None:
    skipped = struct.pack("<II", 0x184D2A55, 3) + b"abc"
    data = skipped + zstandard.compress(b"one ") + skipped + zstandard.compress(b"two")
    assert is_compressed(data)
    reader, found = plain(io.BytesIO(data)), b""
    while part := reader.read(100):
        found += part
    assert found == b"one two"
