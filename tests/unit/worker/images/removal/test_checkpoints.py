"""Garbage collection of built images under managers that are restored from a snapshot."""

import json
import time

import pytest

from flota.manager.dispatcher.images.needed import raise_checkpoint
from flota.worker.images.removal import garbage_collection
from flota.worker.images.removal.gc_policy import MOMENT, Rules
from flota.worker.images.store import ImageStore
from tests.unit.manager.scheduler.objects import node, store_of


class Managers:
    """A new instance is the state in the snapshot."""

    def __init__(self, images):
        self.needed, self._images, self._tables = set(), images, store_of(node("n1")).trial()
        images.ask_for_needs(self._needs, raise_checkpoint=self._raise)

    async def _needs(self, references):
        return self.needed.intersection(references)

    async def _raise(self, at_least):
        return raise_checkpoint(self._tables, "n1", at_least)

    async def deploy(self, version):
        """Build an image, and let it replace the one that services need."""
        config = {
            "os": "linux",
            "architecture": "amd64",
            "author": version,
            "rootfs": {"type": "layers", "diff_ids": []},
        }
        image = await self._images.store_built(json.dumps(config).encode(), [])
        self.needed = {image.id}
        await self._images._references.record_needs()
        return image.id


async def collect_on_full_disk(images):
    return set(await images._references.collect(Rules(), urgent=True, expected=1 << 60))


@pytest.fixture
async def images(tmp_path, monkeypatch):
    monkeypatch.setattr(garbage_collection, "wall_time", lambda: time.time() + 2 * MOMENT)
    store = ImageStore(tmp_path)
    await store.start()
    yield store
    await store.stop()


async def test_an_image_that_restored_managers_have_forgotten_stays_until_they_give_it_up(images):
    managers = Managers(images)
    replaced, forgotten = await managers.deploy("1"), await managers.deploy("2")
    restored = Managers(images)
    assert await collect_on_full_disk(images) == {replaced}

    # The counter passes its former value.
    later = [await restored.deploy(version) for version in "345"]
    assert await collect_on_full_disk(images) == set(later[:-1])

    await restored.deploy("2")
    restored.needed.clear()
    assert await collect_on_full_disk(images) == {forgotten, later[-1]}


async def test_a_restarted_worker_keeps_a_forgotten_image(images, tmp_path):
    await Managers(images).deploy("1")
    restarted = ImageStore(tmp_path)
    await restarted.start()
    try:
        Managers(restarted)
        assert not await collect_on_full_disk(restarted)
    finally:
        await restarted.stop()


async def test_a_forgotten_image_stays_if_the_counter_rises_during_a_collection(images):
    await Managers(images).deploy("1")
    restored = Managers(images)

    async def answer_after_a_deploy(at_least):
        images.ask_for_needs(restored._needs, raise_checkpoint=restored._raise)
        await restored.deploy("2")
        return await restored._raise(at_least)

    images.ask_for_needs(restored._needs, raise_checkpoint=answer_after_a_deploy)
    assert not await collect_on_full_disk(images)
