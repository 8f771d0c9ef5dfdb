"""Real containers in a private mount namespace. A test fails if it leaves anything behind."""

import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from flota.worker.runtime.runtime import Runtime
from tests.cluster.runtime.world import RuntimeHost, private_mounts


@pytest.fixture(scope="module", autouse=True)
def _mounts() -> Iterator[None]:
    # Module scope, so that the threads of every test's event loop have exited before the namespace is left.
    with private_mounts():
        yield


@pytest.fixture
def world(tmp_path: Path) -> Iterator[RuntimeHost]:
    built = RuntimeHost(tmp_path, f"/rt-test-{os.getpid()}")
    try:
        yield built
    finally:
        built.close()


@pytest.fixture
async def runtime(world: RuntimeHost) -> AsyncIterator[Runtime]:
    """A started Runtime; at the end all containers are removed, and nothing of them may be left."""
    started = world.runtime()
    await started.start()
    try:
        yield started
    finally:
        for container_id in await started.adopt():
            await started.remove(container_id)
        await started.stop()
    assert not any(world.left().values()), world.left()
    assert world.groups() == []
