"""A layer's compression is detected from its first bytes."""

import io
import struct

import zstandard

from flota.worker.images.compression import is_compressed, plain


def test_zstd_with_skippable_frames_is_detected_and_decompressed() -> None:
    skipped = struct.pack("<II", 0x184D2A55, 3) + b"abc"
    data = skipped + zstandard.compress(b"one ") + skipped + zstandard.compress(b"two")
    assert is_compressed(data)
    reader, found = plain(io.BytesIO(data)), b""
    while part := reader.read(100):
        found += part
    assert found == b"one two"
