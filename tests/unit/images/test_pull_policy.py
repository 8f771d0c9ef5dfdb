"""A name means the registry's image; a node's own one is used only if the registry fails, or with a warning."""

import asyncio
from collections.abc import Iterator

import pytest

from tests.unit.images.making import MadeImage, docker_save, parts, tar
from tests.unit.images.odd_registry import OddRegistry, odd_registry
from tests.unit.images.test_other_nodes import Cluster, cluster  # noqa: F401

pytestmark = pytest.mark.needs("root")
ONE, TWO = (MadeImage([tar([("version", version)])]) for version in (b"1", b"2"))


@pytest.fixture
def registry() -> Iterator[OddRegistry]:
    with odd_registry() as made:
        made.put(ONE)
        yield made


@pytest.fixture
async def nodes(cluster: Cluster):  # noqa: F811
    return await cluster.node("n1", "127.0.0.11"), await cluster.node("n2", "127.0.0.12")


async def test_a_task_gets_what_the_tag_means_now(nodes, registry: OddRegistry) -> None:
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


async def test_an_image_of_a_node_hides_no_registrys_without_a_word(nodes, registry: OddRegistry) -> None:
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


async def test_a_kept_copy_follows_its_tag(nodes) -> None:
    one, two = nodes
    await one.load(parts(docker_save([(ONE, ["app"])])))
    await two.keep("app", ONE.id)
    assert two.here("app") == ONE.id
    for newer in (TWO, ONE):
        await one.load(parts(docker_save([(newer, ["app"])])))
        assert (await two.resolve("app")).digest == newer.id
        assert (await two.refresh("app"), two.here("app")) == ("", newer.id)


async def test_a_kept_copy_takes_no_tag_that_was_given_here(nodes) -> None:
    one, two = nodes
    await one.load(parts(docker_save([(ONE, ["app"])])))
    await two.load(parts(docker_save([(TWO, ["app"])])))
    await two.keep("app", ONE.id)
    assert (two.here("app"), two.here(f"app@{ONE.id}")) == (TWO.id, ONE.id)
