"""Image garbage collection on a real worker, with images from a real registry."""

import asyncio
import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from flota.v1.local_pb2 import ListImagesRequest
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState
from tests.cluster.images.registry import Registry
from tests.cluster.worker.machine import TIMEOUT, OneWorkerCluster, alive, eventually, run, seconds
from tests.unit.worker.images.making import MadeImage, directory, entry, link, tar

READY, RUNNING, COMPLETE = TaskState.TASK_STATE_READY, TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE
BUSYBOX = Path("/usr/bin/busybox").read_bytes()
SHELL = tar([directory("bin"), (entry("bin/busybox", mode=0o755), BUSYBOX), link("bin/sh", "busybox")])


@pytest.fixture
def registry(cluster: OneWorkerCluster, tmp_path: Path) -> Iterator[Registry]:
    made = Registry(tmp_path / "registry", host=cluster.machine.gateway)
    made.start()
    for name in ("web", "other"):
        made.push(MadeImage([SHELL, tar([(name, b"")])]), f"shop/{name}:1")
    yield made
    made.stop()


async def names_of(cluster: OneWorkerCluster) -> set[str]:
    """The images of the node, by the last part of their names."""
    async with cluster.machine.agent() as agent:
        images = (await agent.ListImages(ListImagesRequest())).images
    return {name.rpartition("/")[2] for image in images for name in image.references}


async def until_images_are(cluster: OneWorkerCluster, *names: str) -> None:
    async with asyncio.timeout(TIMEOUT):
        while await names_of(cluster) != set(names):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


def pulling(cluster: OneWorkerCluster, registry: Registry, id: str, image: str, *command: str) -> Task:
    """A task that needs an image of the registry."""
    task = cluster.task(id, *command, stop_grace_period=seconds(0))
    task.spec.container.image = f"{registry.address}/{image}"
    return task


async def test_old_images_are_collected_unless_a_task_needs_them(cluster: OneWorkerCluster, registry: Registry) -> None:
    await cluster.boot(insecure_registries=[registry.address], image_max_age_seconds=2)
    runs = pulling(cluster, registry, "runs", "shop/web:1", "sh", "-c", "while :; do :; done")
    ends = pulling(cluster, registry, "ends", "shop/other:1", "sh", "-c", "exit 0")
    runs.spec.resources.limits.nano_cpus = 20_000_000
    waits = pulling(cluster, registry, "waits", "shop/web:1", "sh")
    waits.desired_state = READY
    await cluster.swarm.create(runs, waits)
    pid = (await cluster.until(runs, RUNNING)).container.pid
    await cluster.until(waits, READY)
    # By now the first image is old enough to collect, but tasks use it.
    await cluster.swarm.create(ends)
    await cluster.until(ends, COMPLETE)
    # other:1 may or may not have been collected yet.
    assert await names_of(cluster) - {"other:1"} == {"busybox:latest", "web:1"}
    await until_images_are(cluster, "busybox:latest", "web:1")
    # A restarted worker also keeps the image that is in use.
    await cluster.machine.kill()
    await cluster.boot(insecure_registries=[registry.address], image_max_age_seconds=2)
    again = pulling(cluster, registry, "again", "shop/other:1", "sh", "-c", "exit 0")
    await cluster.swarm.create(again)
    await cluster.until(again, COMPLETE)
    await until_images_are(cluster, "busybox:latest", "web:1")
    assert alive(pid)
    # Remove the two tasks that use the image, one after the other.
    await cluster.swarm.remove(runs.id)
    await eventually(lambda: not alive(pid))
    await cluster.want(waits, RUNNING)
    await cluster.until(waits, COMPLETE)
    await cluster.swarm.remove(waits.id)
    # busybox was loaded from a file and could not be pulled again, so it is kept.
    await until_images_are(cluster, "busybox:latest")


async def test_a_pull_on_a_full_disk_evicts_only_unused_images(cluster: OneWorkerCluster, registry: Registry) -> None:
    for name in ("first", "second"):
        registry.push(MadeImage([SHELL, tar([("data", os.urandom(5 << 20))])]), f"shop/{name}:1")
    images = cluster.machine.state / "images"
    images.mkdir(parents=True)
    run(*cluster.machine.entering("mount", "-t", "tmpfs", "-o", "size=18m", "tmpfs", str(images)))
    # The watermarks are never reached, so only a failed pull frees space.
    settings = {"insecure_registries": [registry.address], "image_disk_high": 99, "image_disk_low": 98}
    await cluster.boot(**settings)
    first = pulling(cluster, registry, "first", "shop/first:1", "sh", "-c", "while :; do :; done")
    first.spec.resources.limits.nano_cpus = 20_000_000
    await cluster.swarm.create(first)
    pid = (await cluster.until(first, RUNNING)).container.pid
    # Simulate the passing of an hour.
    assert await cluster.machine.stop() == 0
    index = Path(f"/proc/{cluster.machine.pid}/root{images}/index.json")
    make_older(index, 3600)
    await cluster.boot(**settings)
    second = pulling(cluster, registry, "second", "shop/second:1", "sh", "-c", "exit 0")
    await cluster.swarm.create(second)
    async with asyncio.timeout(TIMEOUT):
        while "no space is left for images on this node" not in cluster.status(second).error:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert await names_of(cluster) == {"busybox:latest", "first:1"}, "a task needs it"
    assert alive(pid)
    files = cluster.machine.state / "tasks" / first.id
    assert files.exists()
    await cluster.swarm.remove(first.id)
    # Wait for the container's removal: an exited container still uses its image.
    await eventually(lambda: not files.exists())
    assert await cluster.machine.stop() == 0
    make_older(index, 3600)
    await cluster.boot(**settings)
    third = pulling(cluster, registry, "third", "shop/second:1", "sh", "-c", "exit 0")
    await cluster.swarm.create(third)
    await cluster.until(third, COMPLETE)
    assert await names_of(cluster) == {"busybox:latest", "second:1"}


def make_older(index: Path, seconds: float) -> None:
    """Move every image's last use `seconds` into the past."""
    document = json.loads(index.read_text())
    for one in document["images"].values():
        one["used"] -= seconds
    index.write_text(json.dumps(document))
