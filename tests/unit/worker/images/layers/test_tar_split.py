"""A layer's tar archive is rebuilt from its unpacked directory byte for byte, or else the rebuild fails."""

import io
import os
import subprocess
import tarfile
import tempfile
import tracemalloc
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flota.rpc.errors import FailedPrecondition
from flota.worker.images.errors import BadLayer
from flota.worker.images.layers import tar_split
from flota.worker.images.layers.unpack import unpack
from tests.unit.worker.images.making import directory, entry, link, sha256, tar

pytestmark = pytest.mark.needs("root")

KINDS = [
    directory("./", mode=0o711),
    directory("usr", mtime=1000),
    (entry("usr/file", pax_headers={"mtime": "1.5"}), os.urandom(3000)),
    (entry("usr/block"), b"x" * 1024),
    ("usr/empty", b""),
    link("usr/link", "/etc/passwd"),
    link("usr/hard", "usr/file", tarfile.LNKTYPE),
    entry("usr/null", tarfile.CHRTYPE, devmajor=1, devminor=3),
    ("usr/" + "long" * 60 + "é", b"long"),
    ("etc/.wh.gone", b""),
    (".wh..wh.aufs", b"not kept on the disk"),
    ("top", b"top"),
]


def there_and_back(data: bytes, place: Path) -> bytes:
    """Unpack a tar archive and return the rebuilt archive."""
    layer, file = place / "layer", place / "recipe"
    layer.mkdir()
    with file.open("w+b") as target:
        made = unpack(io.BytesIO(data), layer, (), target)
    assert (made.diff_id, made.tar_size) == (sha256(data), len(data))
    result = bytearray()
    tar_split.replay(file, layer, made.diff_id, result.extend)
    return bytes(result)


@pytest.mark.parametrize("form", [tarfile.PAX_FORMAT, tarfile.GNU_FORMAT])
def test_every_kind_of_entry_round_trips(tmp_path: Path, form: int) -> None:
    data = tar(KINDS, form)
    assert there_and_back(data, tmp_path) == data


@pytest.mark.parametrize("end", [b"", b"\0" * 512, b"\0" * 20480, b"\0" * 1024 + b"whatever"])
def test_trailing_data_round_trips(tmp_path: Path, end: bytes) -> None:
    data = tar([("a", b"a" * 700)])[:1536] + b"\0" * 1024 + end
    assert there_and_back(data, tmp_path) == data


def test_sparse_files_round_trip(tmp_path: Path) -> None:
    with (tmp_path / "holes").open("wb") as file:
        file.write(b"begin")
        file.seek(1 << 20)
        file.write(b"end")
    data = subprocess.run(
        ["tar", "-C", tmp_path, "--sparse", "--format=gnu", "-c", "holes"], capture_output=True, check=True
    ).stdout
    assert len(data) < 1 << 18
    assert there_and_back(data, tmp_path) == data


def test_a_recipe_is_small(tmp_path: Path) -> None:
    data = tar([(f"file{number}", os.urandom(1000)) for number in range(500)])
    assert there_and_back(data, tmp_path) == data
    assert (tmp_path / "recipe").stat().st_size < len(data) / 20


def test_replay_does_not_copy_its_buffer_for_each_file(tmp_path: Path) -> None:
    data = tar([(f"modules/{number}.js", b"%d" % number) for number in range(1500)])
    assert there_and_back(data, tmp_path) == data
    allocated = []

    def measure(part: bytes) -> None:
        current, peak = tracemalloc.get_traced_memory()
        allocated.append(peak - current)
        tracemalloc.reset_peak()

    tracemalloc.start()
    try:
        tar_split.replay(tmp_path / "recipe", tmp_path / "layer", sha256(data), measure)
    finally:
        tracemalloc.stop()
    assert sum(allocated) < 20 * len(data)


def test_replaced_entries_are_restored_and_leave_nothing_in_the_layer(tmp_path: Path) -> None:
    data = tar([("twice", b"first"), ("d/f", b"1"), ("d/f", b"22"), ("twice", b"other"), ("d", b"file")])
    assert there_and_back(data, tmp_path) == data
    assert {path.name: path.read_bytes() for path in (tmp_path / "layer").iterdir()} == {
        "twice": b"other",
        "d": b"file",
    }


def test_a_damaged_layer_is_refused(tmp_path: Path) -> None:
    data = tar([("file", b"first")])
    there_and_back(data, tmp_path)
    (tmp_path / "layer/file").write_bytes(b"other")
    with pytest.raises(FailedPrecondition, match=f"layer {sha256(data)} cannot be restored"):
        tar_split.replay(tmp_path / "recipe", tmp_path / "layer", sha256(data), len)


@pytest.mark.parametrize("start", [1212, 1536, 2100, 2748, 10240])
def test_a_resumed_replay_does_not_read_earlier_files(tmp_path: Path, start: int) -> None:
    data = tar([("sent", os.urandom(700)), ("rest", os.urandom(700))])
    there_and_back(data, tmp_path)
    (tmp_path / "layer/sent").unlink()
    rest = bytearray()
    tar_split.replay(tmp_path / "recipe", tmp_path / "layer", sha256(data), rest.extend, start)
    assert rest == data[start:]


def test_replay_does_not_follow_symlinks_out_of_the_layer(tmp_path: Path) -> None:
    secret = tmp_path / "outside"
    secret.mkdir()
    (secret / "file").write_bytes(b"outside")
    data = tar([directory(f"{secret}"[1:]), link("way", str(secret)), ("way/file", b"in here")])
    # `way` must resolve inside the layer, although the same absolute path exists on the host.
    assert there_and_back(data, tmp_path) == data


NAMES = st.sampled_from(["a", "b", "a/c", "a/d", "b/c", "a/c/e"])


ENTRIES = (
    st.tuples(NAMES, st.binary(max_size=20))
    | st.builds(directory, NAMES)
    | st.builds(link, NAMES, NAMES, st.sampled_from([tarfile.SYMTYPE, tarfile.LNKTYPE]))
    | st.sampled_from([(".wh.a", b""), ("a/.wh.c", b"")])
)


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(ENTRIES, max_size=8))
def test_every_layer_that_unpacks_can_be_restored(entries) -> None:
    data = tar(entries)
    with tempfile.TemporaryDirectory() as place, suppress(BadLayer):
        assert there_and_back(data, Path(place)) == data
