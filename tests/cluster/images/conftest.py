"""Registries on loopback, one of each kind for a module, and a store for each test."""

import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from flota.worker.images.store import ImageStore
from tests.cluster.images.registry import Registry
from tests.cluster.runtime.world import private_mounts


@contextmanager
def serving(registry: Registry) -> Iterator[Registry]:
    """Run the registry for the duration of the block."""
    registry.start()
    try:
        yield registry
    finally:
        registry.stop()


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    """A registry without authentication."""
    with serving(Registry(tmp_path_factory.mktemp("registry") / "open")) as made:
        yield made


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    """A registry that requires a login."""
    with serving(Registry(tmp_path_factory.mktemp("guarded") / "registry", auth=True)) as made:
        yield made


@pytest.fixture(scope="module")
def small_disk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A 3 MiB tmpfs."""
    place = tmp_path_factory.mktemp("disk")
    with private_mounts():
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=3m", "tmpfs", str(place)], check=True)
        yield place
        subprocess.run(["umount", str(place)], check=True)


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[ImageStore]:
    """An empty image store."""
    made = ImageStore(tmp_path / "images", pull_limit=60)
    await made.start()
    yield made
    await made.stop()
    # No pull may leave temporary files in `incoming`.
    assert list((tmp_path / "images/incoming").iterdir()) == []
