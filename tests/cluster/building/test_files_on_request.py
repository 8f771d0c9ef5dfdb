"""The builder asks its client for the paths that it reads, and gets the same image as from the whole context."""

import asyncio
import io
import tarfile

import pytest

from flota.client.build_context import tar_of
from flota.v1.local_pb2 import BuildImageRequest
from flota.worker.building.builder import BuildSpec

FILES = ("a", "b.json", "dir/c", "dir/sub/d", "unused")


async def build_on_request(node, directory, dockerfile):
    """Return the id of the image, and the names of the files that were sent."""
    replies, sent = asyncio.Queue(), set()

    async def requests():
        while True:
            yield await replies.get()

    options = BuildImageRequest.Options(dockerfile_text=dockerfile.encode(), files_on_request=True)
    options.contexts["more"] = ""
    async for message in node.builder.build(BuildSpec.of(options), requests()):
        if message.HasField("question"):
            data = b"".join(tar_of(directory, "", None, message.question.paths))
            with tarfile.open(fileobj=io.BytesIO(data)) as tar:
                sent.update(entry.name for entry in tar if entry.isfile())
            replies.put_nowait(BuildImageRequest(data=data))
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
    assert node.build(dockerfile, b"".join(tar_of(context, ""))).id == image_id


def test_a_further_context_is_requested_in_the_same_way(node, context):
    assert node.run(build_on_request(node, context, "FROM busybox\nCOPY --from=more a /"))[1] == {"a"}
    assert node.run(build_on_request(node, context, "FROM more"))[1] == set(FILES)


def test_a_given_image_id_wins_over_what_the_name_means(node):
    first, _ = (node.build("FROM busybox\nCOPY v /", {"v": text}, references=["core"]) for text in "12")
    assert node.build("FROM core AS core\nENV A=1", image_ids={"core": first.id}, pull=True).text("/v") == "1"
