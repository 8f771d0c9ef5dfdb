"""Decompresses gzip, zstd, xz and bzip2, detected by their magic numbers; other data passes unchanged.

A read never returns more than was asked for, whatever the compression ratio.
"""

import bz2
import lzma
import tarfile
from collections.abc import Callable
from compression import zstd
from typing import Protocol

from zlib_ng import zlib_ng

_CHUNK = 256 << 10
# The number of bytes from which a format is detected.
HEAD_SIZE = tarfile.BLOCKSIZE
_GZIP_MAGIC = b"\x1f\x8b"
# Some compressors write a skippable frame first (RFC 8878, 3.1.2).
_ZSTD_MAGICS = (b"\x28\xb5\x2f\xfd", *(bytes((number, 0x2A, 0x4D, 0x18)) for number in range(0x50, 0x60)))


class Readable(Protocol):
    """A source of bytes. `read` returns at most `size` bytes, and b"" at EOF."""

    def read(self, size: int, /) -> bytes: ...


class Damaged(Exception):
    """Compressed data that cannot be decompressed. The message is for users."""


def plain(source: Readable, *, exact: bool = False) -> Readable:
    """The content of `source`, decompressed; reading it may raise Damaged, or an error of `source`.

    `exact` is for data without a digest: data after a gzip stream is then damage too.
    """
    begin = b""
    while len(begin) < HEAD_SIZE and (more := source.read(HEAD_SIZE - len(begin))):
        begin += more
    whole = _Whole(begin, source)
    for magic, opener in (*_EXACT_FORMATS, *_FORMATS) if exact else _FORMATS:
        if begin.startswith(magic) and not _is_tar_header(begin):
            return opener(whole)
    return whole


def is_compressed(begin: bytes) -> bool:
    """Whether data that starts with `begin` is in a format that `plain` decompresses."""
    return begin.startswith(tuple(magic for magic, _ in _FORMATS)) and not _is_tar_header(begin)


def _is_tar_header(begin: bytes) -> bool:
    """Whether `begin` is a header with a correct checksum. A tar starts with a name, which may look like any magic."""
    try:
        tarfile.TarInfo.frombuf(begin[:HEAD_SIZE], "utf-8", "surrogateescape")
    except tarfile.HeaderError:
        return False
    return True


class _Whole:
    """A source with its already consumed prefix put back in front."""

    def __init__(self, begin: bytes, rest: Readable) -> None:
        self._begin = begin
        self._rest = rest

    def read(self, size: int, /) -> bytes:
        if self._begin:
            part, self._begin = self._begin[:size], self._begin[size:]
            return part
        return self._rest.read(size)


class _Decoder(Protocol):
    """The interface of the decompressors of bz2, lzma and zstd, for one stream."""

    @property
    def eof(self) -> bool: ...
    @property
    def needs_input(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: bytes, max_length: int = ...) -> bytes: ...


class _Inflate:
    """Adapts zlib-ng's decompressor, which is over twice as fast as zlib's, to the `_Decoder` interface."""

    def __init__(self) -> None:
        self._zlib = zlib_ng.decompressobj(wbits=31)

    @property
    def eof(self) -> bool:
        return self._zlib.eof

    @property
    def needs_input(self) -> bool:
        return not self._zlib.unconsumed_tail and not self._zlib.eof

    @property
    def unused_data(self) -> bytes:
        return self._zlib.unused_data

    def decompress(self, data: bytes, max_length: int = 0) -> bytes:
        return self._zlib.decompress(data or self._zlib.unconsumed_tail, max_length)


class _Streams:
    """Decompresses concatenated streams, as all four formats allow. Trailing zeros are padding.

    If `magic` is given, trailing data that does not start with it is ignored too, as gzip(1) does.
    """

    def __init__(self, what: str, source: Readable, decoder: Callable[[], _Decoder], magic: bytes = b"") -> None:
        self._magic = magic
        self._ended = False
        self._what = what
        self._source = source
        self._new = decoder
        self._decoder = decoder()

    def read(self, size: int, /) -> bytes:
        while not self._ended:
            data = b""
            if self._decoder.eof:
                data = self._after_padding()
                if not data or not self._magic.startswith(data[: len(self._magic)]):
                    self._ended = True
                    break
                self._decoder = self._new()
            elif self._decoder.needs_input:
                data = self._source.read(_CHUNK)
                if not data:
                    raise Damaged(f"the {self._what} data ends too early")
            # Only the decoder's errors mean damage. bz2 raises OSError, as does a source on a failing disk.
            try:
                result = self._decoder.decompress(data, size)
            except (zlib_ng.error, lzma.LZMAError, zstd.ZstdError, OSError, ValueError) as error:  # type: ignore[misc]  # a wrong stub
                raise Damaged(f"the {self._what} data is damaged: {error}") from None
            if result:
                return result
        return b""

    def _after_padding(self) -> bytes:
        """Return the input that follows the finished stream and its zeros; b"" at EOF."""
        data = self._decoder.unused_data.lstrip(b"\0")
        while not data and (chunk := self._source.read(_CHUNK)):
            data = chunk.lstrip(b"\0")
        return data


type _Formats = tuple[tuple[bytes, Callable[[Readable], Readable]], ...]
_EXACT_FORMATS: _Formats = ((_GZIP_MAGIC, lambda source: _Streams("gzip", source, _Inflate)),)
_FORMATS: _Formats = (
    (_GZIP_MAGIC, lambda source: _Streams("gzip", source, _Inflate, _GZIP_MAGIC)),
    *((magic, lambda source: _Streams("zstd", source, zstd.ZstdDecompressor)) for magic in _ZSTD_MAGICS),
    (b"\xfd7zXZ\x00", lambda source: _Streams("xz", source, lzma.LZMADecompressor)),
    (b"BZh", lambda source: _Streams("bzip2", source, bz2.BZ2Decompressor)),
)
