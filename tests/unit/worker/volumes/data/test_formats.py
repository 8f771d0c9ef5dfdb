"""ACLs as text, the stored index, and maps of holes."""

import os

import pytest

from flota.worker.volumes.data import acls, pack_program, saved_index
from flota.worker.volumes.transfer.differ import scan
from tests.unit.worker.volumes.transfer.trees import write_at

TEXT = "user::rw-\nuser:70:r--\ngroup::r--\nmask::r--\nother::---\n"


@pytest.mark.parametrize(
    "text",
    [
        TEXT,
        # GNU tar writes names, and comments.
        TEXT.replace("70:r--", "postgres:r--\t#effective:r--"),
        # bsdtar writes commas, another order, and the id after the name.
        "user::rw-,group::r--,other::---,user:unknown:r--:70,mask::r--",
    ],
)
def test_the_text_of_an_acl_is_read_in_each_form(text):
    assert acls.to_text(acls.from_text(text, {("user", "postgres"): 70})) == TEXT


@pytest.mark.parametrize("text", ["user:nobody-knows:r--", "user:4294967296:r--", "mask:1:r--", "user::rwz", "user"])
def test_an_invalid_acl_is_refused(text):
    with pytest.raises(ValueError, match="ACL"):
        acls.from_text(text, {})


def test_an_index_is_loaded_whole_or_not_at_all(tmp_path, synced):
    (source := tmp_path / "source").mkdir()
    (source / "file").write_bytes(os.urandom(50_000))
    index, path = scan(source), tmp_path / "index"
    index.put("file", index.entries["file"]._replace(stamp=-5))
    with path.open("wb") as file:
        writer = saved_index.Writer(file, index.seed)
        for name, entry in index.entries.items():
            writer.add(name, entry)
        writer.finish()
    assert vars(saved_index.load(path)) == vars(index)
    os.truncate(path, path.stat().st_size - 1)
    assert saved_index.load(path) is None


def test_the_smallest_holes_are_filled_if_a_map_would_be_too_long(tmp_path, monkeypatch):
    monkeypatch.setattr(pack_program, "_MAX_EXTENTS", 2)
    for offset in (0, 8192, 1 << 20):
        write_at(tmp_path / "file", offset, b"x" * 4096)
    with (tmp_path / "file").open("rb") as file:
        assert pack_program._extents(file.fileno(), (1 << 20) + 4096) == [(0, 12288), (1 << 20, 4096)]
