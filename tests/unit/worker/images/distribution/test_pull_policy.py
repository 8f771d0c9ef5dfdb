"""A tag refers to the registry's image. A node's local image is used only if the registry fails, or with a warning."""

import asyncio
from collections.abc import Iterator

import pytest

from flota.worker.images.errors import BadImage, ImageNotFound
from flota.worker.images.registry.client import Registries
from tests.unit.worker.images.making import HERE, MadeImage, docker_save, parts, tar
from tests.unit.worker.images.nodes import (
    ImageNodes,
    cluster,  # noqa: F401
)
from tests.unit.worker.images.odd_registry import AUTH, OddRegistry, odd_registry

pytestmark = pytest.mark.needs("root")
ONE, TWO = (MadeImage([tar([("version", version)])]) for version in (b"1", b"2"))


@pytest.fixture
def registry() -> Iterator[OddRegistry]:
    with odd_registry() as made:
        made.put(ONE)
        yield made


@pytest.fixture
async def nodes(cluster: ImageNodes):  # noqa: F811
    return await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")


async def test_refresh_follows_the_registrys_tag_and_falls_back_to_the_local_copy(nodes, registry: OddRegistry) -> None:
    store, name = nodes[0], f"{registry.address}/app:1"
    await store.provide(name)
    del registry.requests[:]
    assert set(await asyncio.gather(*(store.refresh(name) for _ in range(50)))) == {""}
    assert (registry.count("HEAD", "/app/"), registry.count("GET", "/app/")) == (2, 0)

    registry.put(TWO)
    registry.before = lambda one: one.command == "GET" and one.refuse(429, "TOOMANYREQUESTS", "limit", Retry_After=60)
    warning = await store.refresh(name)
    assert warning.startswith(f"runs this node's copy of {name}: ")
    assert "toomanyrequests: limit" in warning
    assert store.here(name) == ONE.id
    registry.before = lambda _: False
    assert (await store.refresh(name), store.here(name)) == ("", TWO.id)


async def test_a_local_image_that_hides_a_registrys_image_causes_a_warning(nodes, registry: OddRegistry) -> None:
    one, two = nodes
    same, other, only = (f"{registry.address}/app:{tag}" for tag in ("1", "2", "3"))
    registry.put(ONE, "2")
    await one.load(parts(docker_save([(ONE, [same]), (TWO, [other, only, "short"])])))
    for name in (same, only, "short"):
        assert (await one.resolve(name)).warning == ""
    assert await one.refresh(only) == await one.refresh("short") == ""
    hiding = await one.resolve(other)
    assert hiding.digest == TWO.id
    assert f"registry {registry.address} has another image of that name" in hiding.warning
    assert (await two.resolve(other)).digest == ONE.digest

    registry.before = lambda request: request.refuse(403, "DENIED", "expired")
    for node in nodes:
        answer = await node.resolve(other)
        assert (answer.digest, "denied: expired" in answer.warning) == (TWO.id, True)
    registry.before = lambda _: False
    assert (await one.refresh(other), one.here(other)) == ("", ONE.id)


async def test_an_image_copied_from_another_node_follows_that_nodes_tag(nodes) -> None:
    one, two = nodes
    await one.load(parts(docker_save([(ONE, ["app"])])))
    await two.keep("app", ONE.id)
    assert two.here("app") == ONE.id
    for newer in (TWO, ONE):
        await one.load(parts(docker_save([(newer, ["app"])])))
        assert (await two.resolve("app")).digest == newer.id
        assert (await two.refresh("app"), two.here("app")) == ("", newer.id)


async def test_an_image_copied_from_another_node_does_not_overwrite_a_local_tag(nodes) -> None:
    one, two = nodes
    await one.load(parts(docker_save([(ONE, ["app"])])))
    await two.load(parts(docker_save([(TWO, ["app"])])))
    await two.keep("app", ONE.id)
    assert (two.here("app"), two.here(f"app@{ONE.id}")) == (TWO.id, ONE.id)


@pytest.mark.parametrize("says_platform", [False, True])
async def test_nested_indexes_are_resolved(nodes, registry: OddRegistry, says_platform: bool) -> None:
    one, two = nodes
    images = [MadeImage(TWO.layers, architecture="s390x"), ONE]
    entries = [image.descriptor(platform=True) for image in images]
    inner = [
        registry.put_index([entry]) | ({"platform": entry["platform"]} if says_platform else {}) for entry in entries
    ]
    digest = registry.put_index(inner, "nested")["digest"]
    name = f"{registry.address}/app:nested"
    answer = await one.resolve(name)
    assert (answer.digest, [each.architecture for each in answer.platforms]) == (digest, ["s390x", HERE.architecture])
    assert (await one.provide(name)).id == one.here(f"{name}@{digest}") == ONE.id

    registry.before = lambda request: request.refuse(403, "DENIED", "expired")
    for known in (digest, ONE.digest):
        assert (await two.provide(f"{name}@{known}", expired)).id == ONE.id
        await two.remove(ONE.id, force=True)


async def expired() -> str:
    return AUTH


async def test_too_deep_or_too_many_nested_indexes_are_refused(nodes, registry: OddRegistry) -> None:
    entry = ONE.descriptor(platform=True)
    for _ in range(5):
        entry = registry.put_index([entry], "deep")
    registry.put_index([registry.put_index([])] * 33, "wide")
    for tag, said in (("deep", "more than 4 indexes within"), ("wide", "more than 32 indexes")):
        with pytest.raises(BadImage, match=said):
            await nodes[0].pull(f"{registry.address}/app:{tag}")


async def test_a_digest_that_the_registry_has_deleted_comes_from_a_node(nodes, registry: OddRegistry) -> None:
    one, two = nodes
    name = f"{registry.address}/app:1"
    await one.provide(name)
    registry.before = lambda request: request.refuse(404, "MANIFEST_UNKNOWN", "gone")
    with pytest.raises(ImageNotFound):
        await two.provide(name)
    assert (await two.provide(f"{name}@{ONE.digest}")).id == ONE.id


async def test_refreshing_a_loaded_image_sends_no_request_to_an_unreachable_registry(
    nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This avoids loading the HTTP client and the system's CA certificates."""
    monkeypatch.delattr(Registries, "repository")
    name = "127.0.0.1:1/app"
    await nodes[0].load(parts(docker_save([(ONE, [name])])))
    assert await nodes[0].refresh(name, lambda: pytest.fail("managers are asked for credentials")) == ""
    assert "registry 127.0.0.1:1 cannot be reached" in (await nodes[0].resolve(name)).warning
