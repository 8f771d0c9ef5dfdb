"""Nodes pass a registry's layers on while they arrive: real stores, a real registry, and the leader's tables."""

import asyncio
import tarfile
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path
from random import Random

import grpc
import pytest

from flota.rpc.channels import peer_channel
from flota.rpc.errors import Unavailable
from flota.specs.images.image_references import ImageReference
from flota.v1.images_pb2 import RelayedPart, RelayLayerRequest
from flota.v1.images_pb2_grpc import NodeImagesStub
from flota.worker.images.errors import PullRefused
from flota.worker.images.peer_transfer import relaying, serving
from flota.worker.images.store import ImageStore
from tests.cluster.images.proxy import Proxy, proxy
from tests.cluster.images.registry import Registry, registry_auth
from tests.cluster.images.serving import served
from tests.unit.worker.images.making import MadeImage, sha256, tar
from tests.unit.worker.images.nodes import ImageNodes

pytestmark = pytest.mark.needs("root")

CONTENT = Random(1).randbytes(3 << 20)
BASE = tar([("first", b"early"), ("big", CONTENT)])
_LINK = tarfile.TarInfo("link")
_LINK.type, _LINK.linkname = tarfile.LNKTYPE, "first"
# The top layer has a hard link into the base layer, so it cannot be finished first.
APP = MadeImage([BASE, tar([("app", b"1"), _LINK])], compression="gzip")
OTHER = MadeImage([BASE, tar([("other", b"2")])], compression="gzip")
PACKED = APP.stored[0]
_HOSTS = (f"127.0.3.{number}" for number in count(1))


@pytest.fixture(scope="module")
def filled(registry: Registry) -> Registry:
    registry.push(APP, "app:1")
    registry.push(OTHER, "other:1")
    return registry


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen the relay timeout, so that a busy machine does not make nodes fall back to the registry."""
    monkeypatch.setattr(relaying, "_FIRST_WINDOW", 60.0)


@pytest.fixture
def way(filled: Registry) -> Iterator[Proxy]:
    with proxy(filled.address) as made:
        yield made


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ImageNodes]:
    async with AsyncExitStack() as stack:
        yield ImageNodes(tmp_path, stack)


async def nodes(cluster: ImageNodes, *names: str) -> list[ImageStore]:
    return [await cluster.node(name, next(_HOSTS), pull_limit=60) for name in names]


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - files have no event
            await asyncio.sleep(0.02)


def hold_half(way: Proxy) -> threading.Event:
    """Make the proxy stall halfway through the base layer. Setting the returned event breaks the connection."""
    go_on = threading.Event()
    way.cuts, way.at_cut = [len(PACKED) // 2], lambda: go_on.wait(60)
    return go_on


def is_unpacking(store: ImageStore) -> bool:
    return any((store.layers_directory.parent / "incoming").glob("*/first"))


async def has_app(store: ImageStore, name: str) -> bool:
    base, top = (store.layers_directory / one for one in (await store.find(name)).layers)
    return (base / "big").read_bytes() == CONTENT and (top / "link").read_bytes() == b"early"


@pytest.mark.parametrize("pinned", [True, False])
async def test_all_nodes_unpack_a_layer_while_the_registry_serves_it_once(
    cluster: ImageNodes, way: Proxy, pinned: bool
) -> None:
    *stores, late = await nodes(cluster, "n1", "n2", "n3", "n4", "n5")
    name = f"{way.address}/app@{APP.digest}" if pinned else f"{way.address}/app:1"
    go_on = hold_half(way)
    pulls = asyncio.gather(*(store.provide(name) for store in stores))
    try:
        await until(lambda: all(map(is_unpacking, stores)))
    finally:
        go_on.set()
        await pulls
    await late.provide(name)
    assert all([await has_app(store, name) for store in (*stores, late)])
    assert [served(way)[sha256(layer)] for layer in APP.stored] == [len(layer) for layer in APP.stored]
    assert not any(any((store.layers_directory.parent / "partial").iterdir()) for store in stores)


async def test_a_layer_that_two_images_share_is_served_once(cluster: ImageNodes, way: Proxy) -> None:
    one, two = await nodes(cluster, "n1", "n2")
    await one.provide(f"{way.address}/app@{APP.digest}")
    await two.provide(f"{way.address}/other@{OTHER.digest}")
    assert served(way)[sha256(PACKED)] == len(PACKED)


async def test_other_nodes_continue_when_the_first_node_cancels_its_pull(cluster: ImageNodes, way: Proxy) -> None:
    first, *others = await nodes(cluster, "n1", "n2", "n3")
    name = f"{way.address}/app@{APP.digest}"
    go_on = hold_half(way)
    try:
        giving_up = asyncio.create_task(first.provide(name))
        await until(lambda: is_unpacking(first))
        pulls = asyncio.gather(*(store.provide(name) for store in others))
        await until(lambda: all(map(is_unpacking, others)))
        giving_up.cancel()
        await pulls
    finally:
        go_on.set()
    assert all([await has_app(store, name) for store in others])
    assert served(way)[sha256(PACKED)] < 1.5 * len(PACKED), "one of them resumes at the registry"


@pytest.mark.parametrize("fault", ["another layer", "endless", "half and wrong", "silent", "slow"])
async def test_a_pull_succeeds_despite_a_faulty_relaying_node(
    cluster: ImageNodes, way: Proxy, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relaying, "_FIRST_WINDOW", 0.3)
    asked = []

    async def relay(self: object, request: RelayLayerRequest, context: object) -> AsyncIterator[RelayedPart]:
        asked.append(request.digest)
        if fault == "silent":
            await asyncio.Event().wait()
        yield RelayedPart(plain=fault in ("another layer", "endless"))
        if fault == "another layer":
            yield RelayedPart(data=tar([("first", b"evil"), ("big", b"")]))
        elif fault == "half and wrong":
            yield RelayedPart(data=bytes(len(PACKED) // 2))
            raise Unavailable("gone")
        while fault == "endless":
            yield RelayedPart(data=bytes(1 << 20))
        for at in range(request.offset, len(PACKED)) if fault == "slow" else ():
            yield RelayedPart(data=PACKED[at : at + 1])
            await asyncio.sleep(0.05)

    monkeypatch.setattr(serving.NodeImages, "RelayLayer", relay)
    _, store = await nodes(cluster, "bad", "n2")
    name = f"{way.address}/app@{APP.digest}"
    cluster.leader.claim(ImageReference.parse(name), APP.id, sha256(PACKED), "bad")
    await store.provide(name)
    assert set(asked) == {sha256(PACKED)}
    assert await has_app(store, name)
    await until(lambda: not any((store.layers_directory.parent / "incoming").iterdir()))


async def test_without_a_leader_each_node_asks_the_registry(
    cluster: ImageNodes, way: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    def dead(*_: object) -> None:
        raise Unavailable("no manager can be reached")

    monkeypatch.setattr(cluster.leader, "claim", dead)
    monkeypatch.setattr(cluster.leader, "find", dead)
    name = f"{way.address}/app@{APP.digest}"
    for store in await nodes(cluster, "n1", "n2"):
        await store.provide(name)
        assert await has_app(store, name)
    assert served(way)[sha256(PACKED)] == 2 * len(PACKED)


async def test_a_node_gets_only_the_layers_of_an_image_that_it_may_have(cluster: ImageNodes, way: Proxy) -> None:
    (one,) = await nodes(cluster, "n1")
    await one.provide(f"{way.address}/app@{APP.digest}")
    address = cluster.leader.find(APP.id, "").holders[0].address

    async def ask(node_id: str, name: str, layer: bytes, *manifests: bytes) -> grpc.StatusCode:
        request = RelayLayerRequest(reference=name, digest=sha256(layer), manifests=manifests)
        async with peer_channel(cluster.identity(node_id), address, "n1") as channel:
            call = NodeImagesStub(channel).RelayLayer(request)
            with suppress(grpc.aio.AioRpcError):
                assert [part async for part in call]
            return await call.code()

    other, (base, top) = f"{way.address}/other@{OTHER.digest}", APP.stored
    ok, nothing = grpc.StatusCode.OK, grpc.StatusCode.NOT_FOUND
    assert await ask("n2", other, base, OTHER.manifest) == ok
    assert await ask("n2", other, top, OTHER.manifest) == nothing, "its image does not have that layer"
    assert await ask("n2", other, top, APP.manifest) == nothing, "that is not its image's manifest"
    assert await ask("n2", other, top, OTHER.manifest, APP.manifest) == nothing
    assert await ask("n2", f"{way.address}/other:1", base, OTHER.manifest) == nothing, "a tag proves nothing"
    assert await ask("n2", f"elsewhere.test/other@{OTHER.digest}", base, OTHER.manifest) == nothing
    cluster.removed.add("n3")
    assert await ask("n3", other, base, OTHER.manifest) == grpc.StatusCode.PERMISSION_DENIED


@pytest.mark.parametrize("pinned", [True, False])
async def test_a_task_whose_credentials_have_expired_gets_its_image_from_another_node(
    cluster: ImageNodes, guarded: Registry, pinned: bool
) -> None:
    guarded.push(APP, "private:1")
    name = f"{guarded.address}/private:1" + (f"@{APP.digest}" if pinned else "")
    one, two = await nodes(cluster, "n1", "n2")

    async def good() -> str:
        return registry_auth()

    async def expired() -> str:
        return registry_auth(password="yesterday's")

    with pytest.raises(PullRefused):
        await two.provide(name, expired)
    await one.provide(name, good)
    with pytest.raises(PullRefused):
        await two.provide(name)
    cluster.granted.add("app")
    await two.provide(name, expired, "app")
    assert await has_app(two, name)
    assert [list(image.tags) for image in two.shared.held()] == [[]], "the name is still the registry's"
