"""The image calls of the Agent service, over a real socket."""

from collections.abc import AsyncIterator
from pathlib import Path

import grpc.aio
import pytest

from flota.rpc.channels import local_channel
from flota.rpc.errors import FailedPrecondition, FlotaError, InvalidArgument, NotFound, error_from
from flota.rpc.servers import local_server
from flota.v1.local_pb2 import (
    ImportImageRequest,
    ListImagesRequest,
    LoadImageRequest,
    PruneImagesRequest,
    RemoveImageRequest,
    TagImageRequest,
)
from flota.v1.local_pb2_grpc import AgentServicer, AgentStub, add_AgentServicer_to_server
from flota.worker.images.calls import ImageCalls
from flota.worker.images.errors import ImageNotFound
from flota.worker.images.store import ImageStore
from tests.unit.worker.images.making import MadeImage, docker_save, parts, tar

pytestmark = pytest.mark.needs("root")

ONE = MadeImage([tar([("x", b"x")])])


class Agent(ImageCalls, AgentServicer):
    def __init__(self, store: ImageStore) -> None:
        self.image_store = store
        self.told: list[tuple[str, ...]] = []
        self.record_event = lambda kind, action, actor, **attributes: self.told.append(
            (action, attributes.get("name", ""))
        )


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[ImageStore]:
    made = ImageStore(tmp_path / "images")
    await made.start()
    yield made
    await made.stop()


@pytest.fixture
async def agent(tmp_path: Path, store: ImageStore) -> AsyncIterator[AgentStub]:
    server = local_server(tmp_path / "socket")
    add_AgentServicer_to_server(Agent(store), server)
    await server.start()
    async with local_channel(f"unix://{tmp_path}/socket") as channel:
        yield AgentStub(channel)
    await server.stop(None)


async def loads(data: bytes) -> AsyncIterator[LoadImageRequest]:
    async for part in parts(data):
        yield LoadImageRequest(data=part)


async def imports(data: bytes, *options: ImportImageRequest.Options) -> AsyncIterator[ImportImageRequest]:
    for one in options:
        yield ImportImageRequest(options=one)
    async for part in parts(data):
        yield ImportImageRequest(data=part)


async def test_images_are_loaded_imported_listed_and_removed(agent: AgentStub) -> None:
    loaded = await agent.LoadImage(loads(docker_save([(ONE, ["web:1"])])))
    assert [one.id for one in loaded.images] == [ONE.id]
    options = ImportImageRequest.Options(reference="base:1", changes=["CMD x"])
    imported = await agent.ImportImage(imports(ONE.layers[0], options))
    listed = await agent.ListImages(ListImagesRequest())
    assert {one.id: list(one.references) for one in listed.images} == {
        ONE.id: ["web:1"],
        imported.image.id: ["base:1"],
    }
    removed = await agent.RemoveImage(RemoveImageRequest(reference="web:1"))
    assert (list(removed.untagged), removed.deleted[0]) == (["web:1"], ONE.id)


async def test_image_operations_record_events(store: ImageStore, tmp_path: Path) -> None:
    agent = Agent(store)
    await agent.LoadImage(loads(docker_save([(ONE, ["web:1"])])), None)
    await agent.TagImage(TagImageRequest(source="web:1", target="web:2"), None)
    await agent.RemoveImage(RemoveImageRequest(reference="web:1"), None)
    await agent.PruneImages(PruneImagesRequest(all=True), None)
    assert agent.told == [
        ("load", ONE.id), ("tag", "web:2"), ("untag", "web:1"), ("untag", "web:2"), ("delete", ONE.id), ("prune", ""),
    ]  # fmt: skip


async def test_names_of_lists_all_tags_of_a_repository(store: ImageStore, agent: AgentStub) -> None:
    await agent.LoadImage(loads(docker_save([(ONE, ["web:1", "web:2", "web2:1", "shop/web:3"])])))
    assert store.names_of("web") == store.names_of("docker.io/library/web") == ["web:1", "web:2"]
    with pytest.raises(ImageNotFound, match="no such image: other"):
        store.names_of("other")


async def test_errors_are_typed(agent: AgentStub, store: ImageStore) -> None:
    await agent.LoadImage(loads(docker_save([(ONE, ["web:1"])])))
    store.hold("task1", ONE.id)
    calls: list[tuple[grpc.aio.Call, type[FlotaError], str]] = [
        (agent.LoadImage(loads(b"no archive")), InvalidArgument, "not a tar archive"),
        (agent.ImportImage(imports(b"x")), InvalidArgument, "options are missing: they come first"),
        (
            agent.ImportImage(imports(b"x", ImportImageRequest.Options(changes=["RUN x"]))),
            InvalidArgument,
            "invalid change 'RUN x'",
        ),
        (agent.RemoveImage(RemoveImageRequest(reference="nope")), NotFound, "no such image: nope"),
        (agent.RemoveImage(RemoveImageRequest(reference="web:1")), FailedPrecondition, "used by task task1"),
    ]
    for call, kind, text in calls:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call  # type: ignore[misc]
        error = error_from(caught.value)
        assert type(error) is kind
        assert text in str(error)
