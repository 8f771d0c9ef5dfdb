"""Images that are in no registry are copied between nodes by id, and verified on arrival."""

import asyncio
import io
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from flota.manager.dispatcher.images.holders import MAX_HOLDERS, ImageHolders
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.channels import peer_channel
from flota.rpc.errors import PermissionDenied, ResourceExhausted, Unavailable
from flota.specs.images.image_references import ImageReference
from flota.v1.auth_pb2 import CALLER_WORKER
from flota.v1.images_pb2 import (
    GetImageHoldersResponse,
    HeldImage,
    HeldImages,
)
from flota.v1.images_pb2_grpc import NodeImagesStub
from flota.v1.types_pb2 import Platform
from flota.worker.images.archives.archives import made
from flota.worker.images.errors import ImageNotFound
from flota.worker.images.peer_transfer import fetching, serving
from flota.worker.images.peer_transfer.fetching import NodesUnavailable, OtherNodes
from flota.worker.images.store import ImageStore
from tests.unit.worker.images.making import INDEX, MANIFEST, MadeImage, directory, docker_save, parts, sha256, tar
from tests.unit.worker.images.nodes import ImageNodes, cluster

__all__ = ["cluster"]

pytestmark = pytest.mark.needs("root")

BASE = tar([directory("etc"), ("etc/name", b"base")])
BIG = tar([("big", bytes(range(256)) * 8192)])
APP = MadeImage([BASE, BIG], {"Cmd": ["/app"]})
PINNED = f"app:latest@{APP.id}"


async def test_a_node_gets_an_image_from_another_one(cluster: ImageNodes) -> None:
    one, two = await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")
    await one.load(parts(docker_save([(APP, ["app:latest"])])))
    answer = await one.resolve("app")
    assert (answer.digest, answer.platforms[0].os) == (APP.id, "linux"), "what a service is to call it"
    assert (await two.resolve("app")).digest == APP.id, "also where another node is asked"

    image = await two.provide(PINNED)
    assert (image.id, image.config.cmd) == (APP.id, ("/app",))
    content = two.layers_directory / image.layers[1] / "big"
    assert content.read_bytes() == bytes(range(256)) * 8192
    assert (await one.provide(PINNED)).id == APP.id
    assert [holder.node_id for holder in cluster.leader.find(APP.id, "n3").holders] in (["n1", "n2"], ["n2", "n1"])

    del cluster.hosts["n1"]
    three = await cluster.node("n3", "127.0.0.13")
    assert (await three.provide(PINNED)).id == APP.id, "who got it gives it on"
    await three.remove(PINNED)
    with pytest.raises(ImageNotFound):
        await three.find(APP.id)


async def test_a_task_gets_a_new_image_that_the_leader_learns_of_late(cluster: ImageNodes, monkeypatch) -> None:
    one, two = await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")
    await one.load(parts(docker_save([(APP, ["app:latest"])])))
    # The node asks once before it tries the registry, and once right after.
    find, too_early = cluster.leader.find, [GetImageHoldersResponse()] * 2
    monkeypatch.setattr(cluster.leader, "find", lambda *asked: too_early.pop() if too_early else find(*asked))
    assert (await two.provide(f"127.0.0.1:1/{PINNED}")).id == APP.id


async def test_the_image_server_presents_a_renewed_certificate(cluster: ImageNodes) -> None:
    one = await cluster.node("n1", "127.0.0.11")
    await one.load(parts(docker_save([(APP, ["app:latest"])])))
    host, _, port = cluster.leader.find(APP.id, "n2").holders[0].address.rpartition(":")
    client = cluster.identity("n2").directory
    context = ssl.create_default_context(cafile=client / "root.pem")
    context.load_cert_chain(client / "cert.pem", client / "key.pem")
    context.set_alpn_protocols(["h2"])

    renewed = cluster.identity("n1")
    # A pull opens a channel, which reloads the identity that the server shares.
    two = await cluster.node("n2", "127.0.0.12")
    await two.load(parts(docker_save([(MadeImage([BASE]), ["base:latest"])])))
    await one.provide(f"base:latest@{MadeImage([BASE]).id}")

    _, writer = await asyncio.open_connection(host, int(port), ssl=context, server_hostname="n1")
    presented = int(writer.get_extra_info("peercert")["serialNumber"], 16)
    writer.transport.abort()
    assert presented == renewed.certificate.serial_number


async def test_the_image_server_follows_a_rotated_root(cluster: ImageNodes) -> None:
    one = await cluster.node("n1", "127.0.0.11")
    await one.load(parts(docker_save([(APP, ["app:latest"])])))
    for number in (2, 3):
        cluster.rotate_root()
        cluster.identity("n1")
        other = await cluster.node(f"n{number}", f"127.0.0.1{number}")
        assert (await other.provide(PINNED)).id == APP.id


async def test_existing_layers_and_partial_downloads_are_not_sent_again(
    cluster: ImageNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")
    await one.load(parts(docker_save([(APP, ["app:latest"])])))
    await two.load(parts(docker_save([(MadeImage([BASE]), ["base:latest"])])))
    asked = []
    read = one.shared.layer

    def layer(diff_id: str, offset: int) -> object:
        asked.append((diff_id, offset))
        return read(diff_id, offset)

    monkeypatch.setattr(one.shared, "layer", layer)
    half = two.layers_directory.parent / "partial" / sha256(BIG).removeprefix("sha256:")
    half.write_bytes(BIG[:700_000])
    assert (await two.provide(PINNED)).id == APP.id
    assert asked == [(sha256(BIG), 700_000)], "only what is missing"


@pytest.mark.slow
async def test_an_aborted_layer_read_releases_its_thread(cluster: ImageNodes) -> None:
    one = await cluster.node("n1", "127.0.0.11")
    huge = tar([(f"f{number}", bytes(1 << 20)) for number in range(20)])
    await one.load(parts(docker_save([(MadeImage([huge]), ["huge:1"])])))
    for _ in range(20):
        reading = one.shared.layer(sha256(huge), 0)
        assert await anext(reading)
        await reading.aclose()
    async with asyncio.timeout(30):
        await one.shared.stop()


async def test_a_corrupt_layer_from_another_node_is_refused(
    cluster: ImageNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")
    await one.load(parts(docker_save([(APP, ["app:latest"])])))
    record = one.shared.held()
    assert [image.tags[0] for image in record] == ["docker.io/library/app:latest"]
    monkeypatch.setattr(fetching, "_TIMEOUT", 0.0)

    async def other(diff_id: str, offset: int) -> AsyncIterator[bytes]:
        yield b"x" * 10_000_000

    monkeypatch.setattr(one.shared, "layer", other)
    with pytest.raises(NodesUnavailable, match="is damaged there"):
        await two.provide(PINNED)
    with pytest.raises(ImageNotFound):
        await two.find(APP.id)


async def test_a_node_refuses_transfers_when_busy_and_refuses_unauthorized_peers(cluster: ImageNodes) -> None:
    one = await cluster.node("n1", "127.0.0.11")
    await one.load(parts(docker_save([(APP, ["app:latest"])])))
    full = serving.NodeImages(one.shared, cluster.access, at_once=0)
    set_caller(Caller(CALLER_WORKER, "n2"))
    with pytest.raises(ResourceExhausted):
        await anext(full.ReadLayer(serving.ReadLayerRequest(image_id=APP.id, diff_id=sha256(BIG)), None))
    with pytest.raises(ImageNotFound):
        await anext(full.ReadLayer(serving.ReadLayerRequest(image_id=APP.id, diff_id=sha256(b"")), None))
    cluster.removed.add("n4")
    set_caller(Caller(CALLER_WORKER, "n4"))
    with pytest.raises(PermissionDenied, match="node n4 needs no image"):
        await full.GetHeldImage(serving.GetHeldImageRequest(id=APP.id), None)

    port = cluster.leader.find(APP.id, "").holders[0].address
    stranger = ImageNodes(cluster.directory / "elsewhere", AsyncExitStack()).identity("n1")
    async with peer_channel(stranger, port, "n1") as channel:
        with pytest.raises(Exception, match=r"UNAVAILABLE|UNAUTHENTICATED"):
            await NodeImagesStub(channel).GetHeldImage(serving.GetHeldImageRequest(id=APP.id))
    async with peer_channel(cluster.identity("n2"), port, "n3") as channel:
        with pytest.raises(Exception, match="UNAVAILABLE"):
            await NodeImagesStub(channel).GetHeldImage(serving.GetHeldImageRequest(id=APP.id))


async def test_a_loaded_image_is_pinned_although_its_node_is_still_reconnecting(cluster: ImageNodes) -> None:
    store = await cluster.node("n2", "127.0.0.12")
    await store.load(parts(docker_save([(APP, ["app:latest"])])))
    errors = [Unavailable("there is no session yet")] * 2

    async def find(request: object) -> GetImageHoldersResponse:
        if errors:
            raise errors.pop()
        return GetImageHoldersResponse()

    store.nodes = OtherNodes(cluster.identity("n2"), find, find)
    assert (await store.resolve("app")).digest == APP.id


async def test_without_managers_only_the_nodes_own_images_and_registries_are_used(cluster, monkeypatch) -> None:
    monkeypatch.setattr(fetching, "_RECONNECT_TIMEOUT", 0.01)
    two = await cluster.node("n2", "127.0.0.12")

    async def nobody(request: object) -> GetImageHoldersResponse:
        raise Unavailable("no manager can be reached")

    two.nodes = OtherNodes(cluster.identity("n2"), nobody, nobody)
    with pytest.raises(ImageNotFound, match="on this node"):
        await two.provide("127.0.0.1:1/app:1")
    await two.load(parts(docker_save([(APP, ["app:latest"])])))
    with pytest.raises(ImageNotFound, match="each node has its own"):
        await two.resolve("app")


async def pulled(store: ImageStore, image: MadeImage, index: bytes = b"") -> str:
    """Add an image as if it had been pulled from a registry. Return the digest that a service would pin."""
    name = ImageReference.parse("localhost:1/shop/web")
    digests = (sha256(index), image.digest) if index else (image.digest,)
    openers = [partial(io.BytesIO, layer) for layer in image.layers]
    found = made(image.configuration, openers, names=(name,), digests=digests, manifest=image.manifest)
    await store._adding.pulled(replace(found, indexes=(index,) if index else ()))
    return digests[0]


@pytest.mark.parametrize("indexed", [False, True])
async def test_nodes_serve_a_pulled_image_while_its_registry_is_down(cluster: ImageNodes, indexed: bool) -> None:
    one, two = await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")
    described = {"mediaType": MANIFEST, "digest": APP.digest, "size": len(APP.manifest)}
    index = json.dumps({"schemaVersion": 2, "mediaType": INDEX, "manifests": [described]}).encode()
    digest = await pulled(one, APP, index if indexed else b"")
    image = await two.provide(f"localhost:1/shop/web:1@{digest}")
    assert image.id == APP.id
    assert (await two.find(f"localhost:1/shop/web@{digest}")).id == APP.id
    assert {holder.node_id for holder in cluster.leader.find(digest, "").holders} == {"n1", "n2"}, (
        "it can prove it, too"
    )


async def test_a_nodes_false_claim_to_a_digest_is_detected(
    cluster: ImageNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")
    await pulled(one, APP)
    lies = serving.report(one.shared, 7946)
    lies.images[0].digests[:] = [sha256(b"another")]
    cluster.leader.put("n1", lies)
    monkeypatch.setattr(fetching, "_TIMEOUT", 0.0)
    with pytest.raises(ImageNotFound):
        await two.provide(f"localhost:1/shop/web@{sha256(b'another')}")


def held(*images: tuple[str, str], platform: str = "amd64", created: int = 0) -> HeldImages:
    found = HeldImages(port=7946)
    for image_id, tag in images:
        one = HeldImage(id=image_id, tags=[tag], platform=Platform(os="linux", architecture=platform))
        one.created_at.seconds = created
        found.images.append(one)
    return found


def test_the_leader_tracks_which_nodes_hold_which_images() -> None:
    leader = ImageHolders(Random(1), lambda node_id: "" if node_id == "down" else "fd00::1")
    for number in range(20):
        leader.put(f"n{number}", held(("old", "app:1")))
    leader.put("down", held(("old", "app:1")))
    found = leader.find("old", "n0")
    assert len({one.node_id for one in found.holders} - {"n0", "down"}) == MAX_HOLDERS
    assert found.holders[0].address == "[fd00::1]:7946"

    leader.put("n1", held(("new", "app:1"), created=5))
    assert (leader.find("app:1", "n0").id, leader.find("app:1", "n0").several_platforms) == ("new", False)
    leader.put("n2", held(("arm", "app:1"), platform="arm64"))
    assert leader.find("app:1", "n0").several_platforms
    for number in range(20):
        leader.put(f"n{number}", HeldImages())
    leader.put("down", HeldImages())
    assert leader.find("app:1", "") == leader.find("new", "") == GetImageHoldersResponse()
    assert (leader._by_id, leader._by_name, leader._images) == ({}, {}, {})


@pytest.mark.parametrize("builder", [0, 1])
async def test_the_last_tagged_image_wins_after_the_clock_was_set_back(
    cluster: ImageNodes, monkeypatch, builder
) -> None:
    nodes = [await cluster.node(f"n{number}", f"127.0.0.1{number}") for number in (1, 2, 3)]
    await nodes[0].load(parts(docker_save([(APP, ["app:latest"])])))
    first, successor = await nodes[2].resolve("app"), MadeImage([BASE], {"Cmd": ["/next"]})
    monkeypatch.setattr("flota.worker.images.index.naming.wall_time", lambda: 1000.0)
    await nodes[builder].load(parts(docker_save([(successor, ["app:latest"])])))
    second = await nodes[2].resolve("app")
    await nodes[0].tag(APP.id, "app")
    third = await nodes[2].resolve("app")
    assert (second.digest, third.digest) == (successor.id, APP.id)
    assert first.named_at.ToNanoseconds() < second.named_at.ToNanoseconds() < third.named_at.ToNanoseconds()
