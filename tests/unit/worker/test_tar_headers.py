"""BoundedTar reads every header as tarfile does."""

import io
import tarfile

from hypothesis import given
from hypothesis import strategies as st

from flota.worker.tars import BoundedTar

ODD_BYTES = st.sampled_from(b"\0 078-_/x\x80\xff")


def first_entry(reader: type[tarfile.TarFile], data: bytes) -> object:
    try:
        entry = reader(fileobj=io.BytesIO(data)).next()
    except tarfile.TarError as error:
        return str(error)
    return entry and (entry.get_info(), entry.offset_data)


@given(
    st.sampled_from(["a", "ü/b", "folder/" * 20 + "file"]),
    st.dictionaries(st.integers(100, 155) | st.integers(157, 511), ODD_BYTES, max_size=4),
    st.booleans(),
)
def test_headers_with_odd_bytes_parse_as_in_tarfile(name: str, damage: dict[int, int], has_checksum: bool) -> None:
    entry = tarfile.TarInfo(name)
    entry.mode, entry.uid, entry.gid, entry.size, entry.mtime = 0o4751, 7, 9, 3, 1_700_000_000
    entry.uname, entry.gname = "ann", "staff"
    header = bytearray(entry.tobuf(tarfile.USTAR_FORMAT))
    for at, byte in damage.items():
        header[at] = byte
    if has_checksum:
        header[148:156] = b" " * 8
        header[148:155] = b"%06o\0" % sum(header)
    data = bytes(header) + bytes(2048)
    assert first_entry(BoundedTar, data) == first_entry(tarfile.TarFile, data)
