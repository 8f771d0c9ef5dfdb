"""The node's own work on kept files, apart from any task."""

import asyncio
from contextlib import suppress
from pathlib import Path

from flota.base.background import in_thread
from flota.worker.kept_files import dated_layers, list_files
from flota.worker.volumes.store import Volumes

# Seconds between two searches for unused dated layers.
_INTERVAL = 300.0


class Upkeep:
    """`bundles` is the parent of the containers' bundles."""

    def __init__(self, volumes: Volumes, bundles: Path) -> None:
        self._volumes, self._bundles = volumes, bundles
        self._must_convert = asyncio.Event()

    def note_upgrade(self, is_final: bool) -> None:
        """Take note of whether all managers and nodes understand lists outside the volumes."""
        if is_final and not self._volumes.has_lists_outside:
            self._must_convert.set()
        self._volumes.has_lists_outside = is_final

    async def run(self) -> None:
        """Runs until cancelled. Raises OSError."""
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._must_convert.wait(), _INTERVAL)
                self._must_convert.clear()
                await self._convert_lists()
            await self.remove_unused_layers()

    async def remove_unused_layers(self) -> None:
        """Raises OSError."""
        await dated_layers.remove_unused(self._volumes, self._bundles)

    async def _convert_lists(self) -> None:
        # A copy gets the change from its volume. A share may hang, and is converted when a task mounts it.
        for volume in await in_thread(self._volumes.all):
            if not volume.copy_of and not volume.options:
                async with self._volumes.lock(volume.name):
                    await in_thread(list_files.convert, self._volumes.mountpoint(volume.name))
