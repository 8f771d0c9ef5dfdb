"""The archive of shipped files becomes a layer as it is, with the files that extracting it gives."""

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from flota.rpc.errors import FailedPrecondition
from flota.stacks.project_files import Shipment

DOCKERFILE = "FROM scratch\nADD files.tar /"


def packed(site: Path, time: int) -> tuple[dict[str, bytes], str]:
    with TemporaryDirectory() as folder:
        key = Shipment("", "", site, frozenset()).pack(archive := Path(folder, "files.tar"), time)
        return {"files.tar": archive.read_bytes()}, key


def test_the_layer_has_the_files_of_the_archive_and_is_cached_by_its_key(node, tmp_path):
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / ("ñ" * 100)).touch(0o700)
    (tmp_path / "page").write_text("one")
    (tmp_path / "link").symlink_to("page")
    context, key = packed(tmp_path, 1)
    built = node.build(DOCKERFILE, context, layer_key=key)
    assert "/content/page" in built.files
    assert built.files == node.build(DOCKERFILE, context).files
    context, key = packed(tmp_path, 2)
    assert node.build(DOCKERFILE, context, layer_key=key).id == built.id
    (tmp_path / "page").write_text("two")
    context, key = packed(tmp_path, 2)
    assert node.build(DOCKERFILE, context, layer_key=key).files != built.files


@pytest.mark.parametrize("dockerfile", ["FROM busybox\nADD files.tar /", "FROM scratch\nADD . /"])
def test_other_builds_cannot_have_a_layer_key(node, tmp_path, dockerfile):
    context, key = packed(tmp_path, 1)
    with pytest.raises(FailedPrecondition, match="one archive to scratch"):
        node.build(dockerfile, context, layer_key=key)
