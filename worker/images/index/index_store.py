"""The index of images, in memory and on the disk: a change is written before it becomes visible.

    STATE/images/index.json    images, names and layers (index.py)
                /blobs         manifests and configurations

After a crash of the machine, layers that may be damaged are checked at the next start.
"""

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Executor
from pathlib import Path

import structlog

from flota.base.background import to_the_end
from flota.base.c_library import checked, libc
from flota.base.files import path_checks
from flota.base.files.descriptors import Closing
from flota.base.wall_time import wall_time
from flota.rpc.errors import Internal
from flota.worker.images.archives.archives import FoundImage
from flota.worker.images.config import ImageConfig
from flota.worker.images.files import Blobs, reserve
from flota.worker.images.index.catalogue import Catalogue
from flota.worker.images.index.index import Index
from flota.worker.images.layers.layers import Layers
from flota.worker.images.metrics import BYTES, IMAGES

_log = structlog.get_logger("images")
# The kernel writes new data to the disk within about 30 s; an earlier sync would make every writer wait.
_SYNC_AFTER = 45.0
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class IndexStore:
    """Persists the image index. `catalogue` is the current state; hold `changing` to change it."""

    def __init__(self, directory: Path, layers: Layers, threads: Executor) -> None:
        self.catalogue = Catalogue(Index(), {})
        self.configs: dict[str, ImageConfig] = {}
        # Serializes changes of the index.
        self.changing = asyncio.Lock()
        # Called after each change.
        self.changed: Callable[[], None] = lambda: None
        self._directory = directory
        self._path = directory / "index.json"
        self._blobs = Blobs(directory / "blobs")
        self._layers = layers
        self._threads = threads
        # Image ID → last use (Unix time), for uses that have not been written to the index yet.
        self._used: dict[str, float] = {}
        self._sync_timer: asyncio.TimerHandle | None = None
        self._boot = ""
        # The layers whose sync has failed, until the index says so.
        self._failed: set[str] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    async def stop(self) -> None:
        """Cancel the scheduled sync, or wait for it to finish."""
        if self._sync_timer is not None:
            self._sync_timer.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    # Last use of images.

    def note_use(self, image_id: str) -> None:
        """Record that the image is used now."""
        self._used[image_id] = wall_time()

    def last_used(self, image_id: str) -> float:
        """Return the image's last use as a Unix time."""
        return max(self.catalogue.index.images[image_id].used, self._used.get(image_id, 0.0))

    async def write_uses(self) -> None:
        """Write new uses to the disk, if any. Raises OSError."""
        if self._used:
            await self.change(self.catalogue.index)

    # The current index.

    def file_size(self) -> int:
        """Bytes of the index on the disk."""
        return self._path.stat().st_size if path_checks.exists(self._path) else 0

    def newest(self) -> Index:
        """The index with the latest uses."""
        return self.catalogue.index.with_uses(self._used)

    async def configuration(self, image_id: str) -> bytes:
        """Return an image's configuration, byte for byte. Raises ImageNotFound, Internal."""
        data = await asyncio.to_thread(self._readable, image_id)
        # The image may have been removed meanwhile.
        self.catalogue.find(image_id)
        if data is None:
            raise Internal(f"the configuration of image {image_id} is damaged on this node: pull or load it again")
        return data

    def manifest(self, digest: str) -> bytes:
        """Return a manifest, byte for byte; empty if it is corrupt. Blocks."""
        return self._readable(digest) or b""

    def _readable(self, digest: str) -> bytes | None:
        """Return a blob, or None if it cannot be read. That may be temporary, so nothing is deleted for it. Blocks."""
        try:
            return self._blobs.get(digest)
        except OSError:
            return None

    def open(self) -> None:
        """Read the index. Blocks. Raises OSError, or ValueError for a corrupt index (no layer is touched)."""
        self._directory.mkdir(parents=True, exist_ok=True)
        # Images contain set-user-ID programs, which this machine's users must not be able to run.
        self._directory.chmod(0o700)
        boot = self._boot = _BOOT_ID.read_text().strip()
        index = Index.read(self._path)
        usable = self._usable(index, boot)
        if usable != index:
            try:
                usable.write(self._path)
            except OSError as error:
                # A full disk must not stop the worker from managing containers; the next start repeats the check.
                _log.warning("cannot write the index of images", reason=str(error))
        reserve(self._path)
        self._publish(usable)
        self._layers.open(usable.layers, boot)
        self._blobs.keep_only(usable.blobs())

    def _usable(self, index: Index, boot: str) -> Index:
        """Return the index without the images that the machine's last crash corrupted."""
        lost = {chain_id for chain_id, layer in index.layers.items() if not self._layers.is_complete(layer, boot)}
        gone = set()
        for image_id, record in index.images.items():
            configuration = self._blobs.get(image_id)
            if configuration is None or lost.intersection(record.layers):
                _log.warning("removing an image that was damaged when the machine crashed", image=image_id)
                gone.add(image_id)
            else:
                try:
                    self.configs[image_id] = ImageConfig.parse(configuration)
                except ValueError:
                    # Releases before 0.11.0 ignored a key in another case, and so stored images with any value there.
                    self.configs[image_id] = ImageConfig.parse(configuration, shape=None)
        kept = index.without(gone, (key for key, step in index.steps.items() if step.layer in lost))
        verified = [chain_id for chain_id, layer in kept.layers.items() if layer.failed_sync != boot]
        kept = kept.with_failed_sync(verified, "")
        return kept.on_disk(chain_id for chain_id, layer in kept.layers.items() if layer.boot != boot)

    async def change(self, index: Index, image: FoundImage | None = None) -> None:
        """Replace the index. Raises OSError, in which case nothing has changed."""
        uses, self._used = self._used, {}
        try:
            await to_the_end(self._write_and_publish(index.with_uses(uses), image))
        except BaseException:
            self._used = uses | self._used
            raise

    async def _write_and_publish(self, index: Index, image: FoundImage | None) -> None:
        await self._in_thread(self._write, index, image)
        self._publish(index)

    def _publish(self, index: Index) -> None:
        self.catalogue = Catalogue(index, self.configs)
        IMAGES.set(len(index.images))
        BYTES.set(sum(layer.size for layer in index.layers.values()))
        self.changed()

    def _write(self, index: Index, image: FoundImage | None) -> None:
        if image is not None:
            self._blobs.put(image.id, image.configuration)
            if image.manifest:
                self._blobs.put(image.digests[-1], image.manifest)
            for digest, data in zip(image.digests, image.indexes, strict=False):
                self._blobs.put(digest, data)
        index.write(self._path)
        if image is None:
            self._blobs.keep_only(index.blobs())

    def schedule_sync(self) -> None:
        """Schedule a sync of new layers. A sync right after unpacking would be slow, but later it is almost free."""
        if self._sync_timer is None and any(one.boot for one in self.catalogue.index.layers.values()):
            self._sync_timer = asyncio.get_running_loop().call_later(_SYNC_AFTER, self._start_sync)

    def _start_sync(self) -> None:
        self._sync_timer = None
        task = asyncio.create_task(self._sync_layers())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _sync_layers(self) -> None:
        unsynced = [chain_id for chain_id, layer in self.catalogue.index.layers.items() if layer.boot]
        try:
            await self._in_thread(_sync, self._directory)
        except OSError as error:
            _log.warning("cannot sync layers to the disk: they are verified after the next reboot", error=str(error))
            self._failed.update(unsynced)
        try:
            async with self.changing:
                await self.change(self.catalogue.index.on_disk(unsynced).with_failed_sync(self._failed, self._boot))
            self._failed.clear()
        except OSError as error:
            _log.warning("cannot write the index of images", reason=str(error))
        self.schedule_sync()

    async def _in_thread[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, lambda: function(*args, **kwargs))


def _sync(directory: Path) -> None:
    """Wait until the file system has written everything to the disk."""
    with Closing(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
        checked(libc.syncfs(descriptor), path=directory)
