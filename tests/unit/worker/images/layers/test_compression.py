"""A layer's compression is detected from its first bytes."""

import bz2
import errno
import gzip
import io
import lzma
import random
import struct
import tarfile
from compression import zstd

import pytest

from flota.worker.images.layers.compression import Damaged, is_compressed, plain

CONTENT = random.Random(0).randbytes(300_000) + bytes(300_000)
COMPRESSORS = {
    "gzip": gzip.compress,
    "zstd": lambda data: zstd.compress(data, options={zstd.CompressionParameter.checksum_flag: 1}),
    "xz": lambda data: lzma.compress(data, preset=0),
    "bzip2": bz2.compress,
}


def content_of(data, exact):
    reader = plain(io.BytesIO(data), exact=exact)
    parts = list(iter(lambda: reader.read(50_000), b""))
    assert max(map(len, parts)) <= 50_000
    return b"".join(parts)


@pytest.mark.parametrize("exact", [False, True])
def test_zstd_with_skippable_frames_is_detected_and_decompressed(exact) -> None:
    skipped = struct.pack("<II", 0x184D2A55, 3) + b"abc"
    data = skipped + zstd.compress(b"one ") + skipped + zstd.compress(b"two")
    assert is_compressed(data)
    assert content_of(data, exact) == b"one two"


@pytest.mark.parametrize("name", COMPRESSORS)
def test_an_exact_read_takes_only_whole_streams_and_padding(name) -> None:
    whole, padding = COMPRESSORS[name](CONTENT), bytes(600_000)
    assert content_of(whole + whole + padding, exact=True) == CONTENT * 2
    for damaged in (whole[:-1], whole[:-4], whole + whole[:8], whole + b"garbage", whole + padding + b"garbage"):
        with pytest.raises(Damaged):
            content_of(damaged, exact=True)


@pytest.mark.parametrize("exact", [False, True])
def test_a_zstd_window_may_take_128_mib_and_no_more(exact) -> None:
    def frame(window_log):
        # Without the content's size, the decompressor must provide the whole window.
        compressor = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: window_log})
        return compressor.compress(b"layer") + compressor.flush()

    assert content_of(frame(27), exact) == b"layer"
    with pytest.raises(Damaged, match="too much memory"):
        content_of(frame(28), exact)


def test_data_after_the_gzip_stream_of_a_layer_is_ignored() -> None:
    assert content_of(gzip.compress(b"layer") + b"signature", exact=False) == b"layer"


@pytest.mark.parametrize("name", [b"BZh91AY&SY", b"\x1f\x8b\x08", b"\x28\xb5\x2f\xfd", b"P*M\x18", b"\xfd7zXZ"])
@pytest.mark.parametrize("exact", [False, True])
def test_a_tar_whose_first_name_looks_like_a_magic_number_is_plain(name, exact) -> None:
    tar = tarfile.TarInfo(name.decode(errors="surrogateescape")).tobuf(tarfile.GNU_FORMAT, "utf-8") + bytes(1024)
    assert (is_compressed(tar), content_of(tar, exact)) == (False, tar)
    # Stored without compression, the header is still there, but further on.
    assert content_of(gzip.compress(tar, 0), exact) == tar


@pytest.mark.parametrize("name", COMPRESSORS)
def test_a_failing_disk_is_not_taken_for_damaged_data(name) -> None:
    class FailingDisk(io.BytesIO):
        def read(self, size):
            if self.tell():
                raise OSError(errno.EIO, "Input/output error")
            return super().read(size)

    whole = COMPRESSORS[name](CONTENT)
    reader = plain(FailingDisk(whole))
    with pytest.raises(OSError, match="Input/output error"):
        list(iter(lambda: reader.read(50_000), b""))
    with pytest.raises(Damaged):
        content_of(whole[:1000] + bytes(1000) + whole[2000:], exact=False)
