"""The directories of `RUN --mount=type=cache`."""

import asyncio
import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from flota.worker.building.cache_mounts import CacheMounts


async def test_a_mount_is_deleted_on_a_full_disk_before_a_build_can_use_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts = CacheMounts(tmp_path)
    async with mounts.use("key", "shared") as data:
        (data / "file").write_text("cached")
    with monkeypatch.context() as full:
        full.setattr(Path, "rename", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        removing = asyncio.create_task(mounts.remove(["key-0"]))
        await asyncio.sleep(0)
    async with mounts.use("key", "shared") as data:
        assert await removing > 0
        assert not list(data.iterdir())
