"""A full disk: an image that does not fit is refused and its partial data removed. Uses a private mount namespace."""

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from flota.rpc.errors import ResourceExhausted
from flota.v1.local_pb2 import ImportImageRequest
from flota.worker.images.removal import gc_policy
from flota.worker.images.store import ImageStore
from tests.cluster.images.registry import Registry
from tests.unit.worker.images.making import MadeImage, docker_save, parts, tar


@pytest.fixture(autouse=True)
def empty_disk(small_disk: Path) -> None:
    for left in small_disk.iterdir():
        shutil.rmtree(left)


def image(size: int) -> MadeImage:
    return MadeImage([tar([("data", os.urandom(size))])])


@pytest.mark.parametrize("size", [2 << 20, 4 << 20])
async def test_a_load_or_import_that_does_not_fit_leaves_no_files(small_disk: Path, size: int) -> None:
    # The smaller image fits as an archive, but not a second time as an unpacked layer.
    store = ImageStore(small_disk / str(size))
    await store.start()
    try:
        with pytest.raises(ResourceExhausted, match="no space is left for images on this node"):
            await store.load(parts(docker_save([(image(size), ["big:1"])])))
        with pytest.raises(ResourceExhausted):
            await store.import_image(ImportImageRequest.Options(), parts(tar([("data", os.urandom(size))])))
        await nothing_incoming(store)
        small = image(100_000)
        await store.load(parts(docker_save([(small, ["small:1"])])))
        assert [one.id for one in store.images()] == [small.id]
    finally:
        await store.stop()


@pytest.mark.parametrize("size", [2 << 20, 4 << 20])
async def test_a_pull_that_does_not_fit_leaves_nothing(small_disk: Path, registry: Registry, size: int) -> None:
    # The smaller image fits as a download, but not a second time as an unpacked layer.
    store = ImageStore(small_disk / f"pulled-{size}", pull_limit=60)
    await store.start()
    try:
        registry.push(image(size), "big:1")
        with pytest.raises(ResourceExhausted, match="no space is left for images on this node"):
            await store.pull(f"{registry.address}/big:1")
        await nothing_incoming(store)
        small = image(100_000)
        registry.push(small, "small:1")
        assert (await store.pull(f"{registry.address}/small:1")).id == small.id
        assert [one.id for one in store.images()] == [small.id]
    finally:
        await store.stop()


async def nothing_incoming(store: ImageStore) -> None:
    """Wait until the files of the failed operation are deleted."""
    async with asyncio.timeout(60):
        while os.listdir(store.layers_directory.parent / "incoming"):  # noqa: ASYNC110
            await asyncio.sleep(0.005)
    assert os.listdir(store.layers_directory.parent / "partial") == []


async def test_a_pull_that_fills_the_disk_frees_space_and_retries(
    small_disk: Path, registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pull may evict unused images, but never an image that a task uses."""
    monkeypatch.setattr(gc_policy, "MOMENT", -1.0)
    store = ImageStore(small_disk / "collected", pull_limit=60, rules=gc_policy.Rules(high=100, low=99))
    await store.start()
    try:
        names = [f"{registry.address}/room/{number}:1" for number in range(2)]
        for name in names:
            registry.push(image(1_100_000), name.partition("/")[2])
        first = await store.provide(names[0])
        store.hold("task", first.id)
        with pytest.raises(ResourceExhausted):
            # The download and its unpacked layer do not fit beside the first image.
            await store.provide(names[1])
        assert [one.id for one in store.images()] == [first.id]
        store.release("task")
        second = await store.provide(names[1])
        assert [one.id for one in store.images()] == [second.id]
    finally:
        await store.stop()


async def test_concurrent_callers_all_see_the_freed_space(small_disk: Path, registry: Registry, monkeypatch) -> None:
    monkeypatch.setattr(gc_policy, "MOMENT", -1.0)
    store = ImageStore(small_disk / "together", rules=gc_policy.Rules(high=20, low=10))
    await store.start()
    try:
        assert not await store.free_space()
        for name in ("first", "second"):
            registry.push(image(1_100_000), f"{name}:1")
            pulled = await store.pull(f"{registry.address}/{name}:1")
        assert [one.id for one in store.images()] == [pulled.id], "a pull by hand makes room, too"
        assert await asyncio.gather(store.free_space(), store.free_space()) == [True, True]
    finally:
        await store.stop()


async def test_a_node_with_image_gc_disabled_keeps_its_images(
    small_disk: Path, registry: Registry, monkeypatch
) -> None:
    monkeypatch.setattr(gc_policy, "MOMENT", -1.0)
    store = ImageStore(small_disk / "never", rules=gc_policy.Rules(high=0))
    await store.start()
    try:
        registry.push(image(1000), "kept:1")
        await store.pull(f"{registry.address}/kept:1")
        assert (await store.free_space(), len(store)) == (False, 1)
    finally:
        await store.stop()


async def test_the_image_of_an_old_revision_gives_way_to_a_pull(small_disk: Path, registry: Registry) -> None:
    store = ImageStore(small_disk / "revisions", pull_limit=60, rules=gc_policy.Rules(high=100, low=99))
    await store.start()

    class Revisions:
        is_old = False

        async def needed_images(self, references: list[str], recent_only: bool = False) -> list[str]:
            return [] if recent_only and self.is_old else references

        async def record_removed_images(self, references: list[str]) -> bool:
            return True

    try:
        revisions = Revisions()
        store.ask_for_needs(revisions.needed_images, revisions=revisions)
        # Like a copy of another node's build, this image has no tag, and no registry has it.
        unnamed = await store.import_image(ImportImageRequest.Options(), parts(tar([("data", os.urandom(1_100_000))])))
        registry.push(image(1_100_000), "next:1")
        with pytest.raises(ResourceExhausted):
            await store.provide(f"{registry.address}/next:1")
        assert [one.id for one in store.images()] == [unnamed.id]
        revisions.is_old = True
        pulled = await store.provide(f"{registry.address}/next:1")
        assert [one.id for one in store.images()] == [pulled.id]
    finally:
        await store.stop()


async def test_an_old_revision_gives_way_only_to_the_copy_of_a_recent_one(small_disk: Path, registry: Registry) -> None:
    store = ImageStore(small_disk / "copies", pull_limit=60, rules=gc_policy.Rules(high=100, low=99))
    await store.start()
    recent: list[str] = []

    class Revisions:
        async def needed_images(self, references: list[str], recent_only: bool = False) -> list[str]:
            return [reference for reference in references if not recent_only or reference in recent]

        async def record_removed_images(self, references: list[str]) -> bool:
            return True

    try:
        store.ask_for_needs(Revisions().needed_images, revisions=Revisions())
        old = await store.import_image(ImportImageRequest.Options(), parts(tar([("data", os.urandom(1_100_000))])))
        # The registry stands in for the node that has the image.
        digest = registry.push(image(1_100_000), "next:1")
        reference = f"{registry.address}/next@{digest}"
        with pytest.raises(ResourceExhausted):
            await store.keep(reference, digest)
        assert [held.id for held in store.images()] == [old.id]
        recent.append(digest)
        await store.keep(reference, digest)
        assert [held.id for held in store.images()] == [store.here(reference)]
    finally:
        await store.stop()
