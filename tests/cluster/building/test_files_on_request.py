"""The builder asks its client for the paths that it reads, and gets the same image as from the whole context."""

import asyncio
import io
import os
import tarfile

import pytest

from flota.client.images.build_context import Unchanged, tar_of
from flota.rpc.errors import InvalidArgument
from flota.v1.local_pb2 import BuildImageRequest
from flota.worker.building.builder import BuildSpec

FILES = ("a", "b.json", "dir/c", "dir/sub/d", "unused")


async def build_on_request(node, directory, dockerfile, claimed=(), **given):
    """Return the id of the image, and the names of the files that were sent."""
    replies, sent = asyncio.Queue(), set()

    async def requests():
        while True:
            yield await replies.get()

    options = BuildImageRequest.Options(dockerfile_text=dockerfile.encode(), files_on_request=True, **given)
    options.contexts["more"] = ""
    async for message in node.builder.build(BuildSpec.of(options), requests()):
        if message.HasField("question"):
            unchanged = Unchanged(message.question.kept)
            data = b"".join(tar_of(directory, None, message.question.paths, unchanged=unchanged))
            with tarfile.open(fileobj=io.BytesIO(data)) as tar:
                sent.update(entry.name for entry in tar if entry.isfile())
            replies.put_nowait(BuildImageRequest(data=data))
            for file in (*unchanged.files, *claimed):
                replies.put_nowait(BuildImageRequest(unchanged={"files": [file]}))
            replies.put_nowait(BuildImageRequest(answer={}))
    return message.image.id, sent


@pytest.fixture
def context(tmp_path):
    for name in FILES:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "link").symlink_to("dir/sub")
    return tmp_path


@pytest.mark.parametrize(
    ("instructions", "needed"),
    [
        ("COPY a *.json none* /x/", {"a", "b.json"}),
        ("COPY link/d /\nCOPY dir /x", {"dir/c", "dir/sub/d"}),
        ("ENV F=dir/c\nCOPY $F /", {"dir/c"}),
        ("COPY --parents dir/./**/d /", {"dir/c", "dir/sub/d"}),
        ("RUN --mount=source=link,target=/m cp /m/d /d", {"dir/sub/d"}),
        ("ONBUILD COPY a /\nFROM base", {"a"}),
        ("COPY unused /\nFROM busybox\nCOPY <<END /text\nhello\nEND", set()),
        ("COPY . /x", set(FILES)),
    ],
)
def test_only_needed_files_are_sent(node, context, instructions, needed):
    dockerfile = f"FROM busybox AS base\n{instructions}"
    image_id, sent = node.run(build_on_request(node, context, dockerfile))
    assert sent == needed
    assert node.build(dockerfile, b"".join(tar_of(context))).id == image_id


def test_a_named_context_is_also_sent_on_request(node, context):
    assert node.run(build_on_request(node, context, "FROM busybox\nCOPY --from=more a /"))[1] == {"a"}
    assert node.run(build_on_request(node, context, "FROM more"))[1] == set(FILES)


def test_a_given_image_id_overrides_the_tag(node):
    first, _ = (node.build("FROM busybox\nCOPY v /", {"v": text}, references=["core"]) for text in "12")
    assert node.build("FROM core AS core\nENV A=1", image_ids={"core": first.id}, pull=True).text("/v") == "1"


def edit_without_a_trace(directory):
    before = (directory / "a").stat()
    (directory / "a").write_text("b")
    os.utime(directory / "a", ns=(before.st_atime_ns, before.st_mtime_ns))


def replace_by_a_directory(directory):
    (directory / "a").unlink()
    (directory / "a").mkdir()
    (directory / "a/new").touch()


@pytest.mark.parametrize(
    ("change", "needed"),
    [
        (lambda directory: None, set()),
        (edit_without_a_trace, {"a"}),
        (lambda directory: (directory / "dir/c").unlink(), set()),
        (lambda directory: (directory / "dir/c").chmod(0o700), {"dir/c"}),
        (lambda directory: (directory / "dir/c").rename(directory / "c"), {"c"}),
        (lambda directory: (directory / ".dockerignore").write_text("dir"), {".dockerignore"}),
        (replace_by_a_directory, {"a/new"}),
    ],
)
def test_a_rebuild_sends_only_changed_files_and_builds_the_same_image(node, context, change, needed):
    dockerfile = "FROM busybox\nCOPY dir* /first/\nENV ALL=.\nCOPY $ALL /x"
    assert node.run(build_on_request(node, context, dockerfile, context_key=str(context)))[1] == set(FILES)
    change(context)
    image_id, sent = node.run(build_on_request(node, context, dockerfile, context_key=str(context)))
    assert sent == needed
    assert node.build(dockerfile, b"".join(tar_of(context))).id == image_id


def test_unchanged_files_and_their_directories_get_the_clients_mtimes(node, context):
    dockerfile = "FROM busybox\nCOPY . /x\nRUN stat -c %Y /x/dir /x/dir/c >/times"
    for time in (2000, 1000):
        for name in ("dir/c", "dir"):
            os.utime(context / name, (time, time))
        image_id, sent = node.run(build_on_request(node, context, dockerfile, context_key="times", no_cache=True))
    assert (sent, node.build(f"FROM {image_id.removeprefix('sha256:')}").text("/times")) == (set(), "1000\n1000")


def test_kept_files_belong_to_one_stack_and_are_pruned_with_the_cache(node, context):
    def sent(stack):
        build = build_on_request(node, context, "FROM busybox\nCOPY a /", context_key="same", confined_to=stack)
        return node.run(build)[1]

    assert (sent("shop"), sent("shop"), sent("blog")) == ({"a"}, set(), {"a"})
    node.run(node.builder.prune_cache())
    assert sent("shop") == {"a"}


def test_a_file_that_the_node_has_not_kept_fails_the_build(node, context):
    with pytest.raises(InvalidArgument, match="cannot be restored"):
        node.run(
            build_on_request(
                node, context, "FROM busybox\nCOPY a /", [{"name": b"a", "fingerprint": bytes(16)}], context_key="none"
            )
        )
