"""Resolving a reference at a real registry without pulling the image."""

import pytest

from flota.worker.images.errors import ImageNotFound, PullRefused
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.store import ImageStore
from tests.cluster.images.registry import Registry, registry_auth
from tests.unit.worker.images.making import INDEX, MadeImage, directory, tar

LAYER = tar([directory("etc")])
HERE = MadeImage([LAYER], {"Cmd": ["here"]}, compression="gzip")
THERE = MadeImage([LAYER], {"Cmd": ["there"]}, architecture="s390x", compression="gzip")


async def test_an_image_resolves_by_tag_and_by_digest(store: ImageStore, guarded: Registry) -> None:
    digest = guarded.push(HERE, "one:1")
    found = await store.resolve(f"{guarded.address}/one:1", registry_auth())
    assert found.digest == digest
    assert [(each.os, each.architecture) for each in found.platforms] == [("linux", "amd64")]
    assert await store.resolve(f"{guarded.address}/one@{digest}", registry_auth()) == found
    assert store.images() == []


async def test_an_index_resolves_to_several_platforms(store: ImageStore, guarded: Registry) -> None:
    digest = guarded.push_index([HERE, THERE], "many:1")
    found = await store.resolve(f"{guarded.address}/many:1", registry_auth())
    assert (found.digest, found.media_type) == (digest, INDEX)
    assert {each.architecture for each in found.platforms} == {"amd64", "s390x"}


async def test_resolving_fails_without_credentials_or_for_a_missing_image(store: ImageStore, guarded: Registry) -> None:
    with pytest.raises(PullRefused):
        await store.resolve(f"{guarded.address}/one:1")
    with pytest.raises(ImageNotFound):
        await store.resolve(f"{guarded.address}/nothing:1", registry_auth())


async def test_pulling_another_platform_and_listing_all_tags(store: ImageStore, guarded: Registry) -> None:
    index = guarded.push_index([HERE, THERE], "both:1")
    guarded.push(HERE, "both:2")
    name = f"{guarded.address}/both"
    there = await store.pull(f"{name}:1", registry_auth(), platform=MachinePlatform("linux", "s390x"))
    assert there.config.cmd == ("there",)
    here = await store.pull(f"{name}@{index}", registry_auth())
    assert here.config.cmd == ("here",), "who asks for the index means this machine's"
    assert await store.tagged(name, registry_auth()) == [f"{name}:1", f"{name}:2"]
