"""Puts images into the store: pulled, loaded, imported, committed or built."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from concurrent.futures import Executor
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO, cast

from flota.base.background import to_the_end
from flota.base.processes.own_memory import reusing_large_blocks
from flota.base.wall_time import wall_time
from flota.v1.local_pb2 import (
    Image,
    ImportImageRequest,
)
from flota.worker.images.archives import archives
from flota.worker.images.archives.archives import FoundImage
from flota.worker.images.archives.contents import Extent, TarContents
from flota.worker.images.archives.importing import Import
from flota.worker.images.blocking import in_thread
from flota.worker.images.committing import Commit, CommitOptions
from flota.worker.images.errors import as_api_errors
from flota.worker.images.index.index import ImageRecord
from flota.worker.images.index.index_store import IndexStore
from flota.worker.images.layers.compression import HEAD_SIZE, is_compressed, plain
from flota.worker.images.layers.layers import Layers
from flota.worker.images.platforms import MachinePlatform

_CHUNK = 1 << 20


class Adding:
    """Unpacks an image's missing layers, then records it in the index."""

    def __init__(
        self,
        index: IndexStore,
        layers: Layers,
        platform: MachinePlatform,
        threads: Executor,
        date_tags: Callable[[Collection[str]], Awaitable[dict[str, float]]],
    ) -> None:
        self._index = index
        self._layers = layers
        self._platform = platform
        self._threads = threads
        self._date_tags = date_tags

    async def load(self, data: AsyncIterator[bytes]) -> list[Image]:
        """Load all images for this machine from a tar of an OCI layout or of `docker save`, plain or compressed.

        Raises BadImage, ResourceExhausted, Unavailable (the worker stops).
        """
        with as_api_errors():
            file = await _receive(data, self._layers.incoming, self._threads)
            # Threads cannot be interrupted, and other callers may wait for the layers.
            return await to_the_end(self._load(file))

    async def import_image(self, options: ImportImageRequest.Options, data: AsyncIterator[bytes]) -> Image:
        """Create a single-layer image from the tar of a root file system, plain or compressed.

        Raises InvalidArgument, BadImage, ResourceExhausted, Unavailable (the worker stops).
        """
        wanted = Import(options, self._platform)
        with as_api_errors():
            file = await _receive(data, self._layers.incoming, self._threads)
            return await to_the_end(self._import(wanted, file))

    async def commit(self, image_id: str, options: CommitOptions, data: AsyncIterator[bytes]) -> Image:
        """Create an image by adding a layer, given as a tar, to an existing image.

        Raises ImageNotFound, InvalidArgument, BadImage, ResourceExhausted, Unavailable (the worker stops).
        """
        wanted = Commit(options, await self._index.configuration(image_id))
        chain = self._index.catalogue.index.images[image_id].layers
        with self._layers.pinned(chain), as_api_errors():
            file = await _receive(data, self._layers.incoming, self._threads)
            return await to_the_end(self._commit(wanted, file))

    async def pulled(self, image: FoundImage) -> str:
        """Store an image from a registry or another node, and return its ID."""
        await self.store(image, pulled=True)
        return image.id

    async def store(self, image: FoundImage, *, pulled: bool = False, built: bool = False) -> Image:
        """Raises BadImage, Unavailable, OSError."""
        tags = frozenset(str(name) for name in image.names if not name.digest)
        record = ImageRecord(
            pulled=pulled,
            used=wall_time(),
            built=wall_time() if built else 0.0,
            tags=tags,
            named={} if pulled else await self._date_tags(tags),
            digests=frozenset(f"{name.name}@{digest}" for name in image.names for digest in image.digests),
            manifest=image.digests[-1] if image.manifest else "",
            index=image.digests[0] if image.indexes else "",
            inner_indexes=image.digests[1 : len(image.indexes)],
            provenance=image.provenance,
        )
        async with self._layers.provided(image) as layers, self._index.changing:
            record = replace(record, layers=tuple(layers))
            self._index.configs[image.id] = image.config
            await self._index.change(self._index.catalogue.index.with_image(image.id, record, layers), image)
        self._index.schedule_sync()
        return self._index.catalogue.describe(image.id)

    async def _load(self, file: BinaryIO) -> list[Image]:
        archive = file
        try:
            archive = await in_thread(self._threads, _make_plain, file, self._layers.incoming)
            found = await in_thread(self._threads, lambda: archives.read(TarContents(archive), self._platform))
            loaded = []
            for image in found:
                described = await self.store(replace(image, unproven=frozenset(range(len(image.layers)))))
                # Report only the names from the archive, not the image's other local names.
                del described.references[:]
                described.references.extend(name.familiar for name in image.names)
                loaded.append(described)
            return loaded
        finally:
            archive.close()
            file.close()

    async def _import(self, wanted: Import, file: BinaryIO) -> Image:
        archive = file
        try:
            archive = await in_thread(self._threads, _make_plain, file, self._layers.incoming)
            return await self.store(await in_thread(self._threads, wanted.image, archive))
        finally:
            archive.close()
            file.close()

    async def _commit(self, wanted: Commit, file: BinaryIO) -> Image:
        try:
            return await self.store(await in_thread(self._threads, wanted.image, file))
        finally:
            file.close()


async def _receive(data: AsyncIterator[bytes], directory: Path, threads: Executor) -> BinaryIO:
    """Write all of `data` to a new file, which the caller must close. Raises OSError and the errors of `data`."""
    loop = asyncio.get_running_loop()
    file = await loop.run_in_executor(threads, _new_file, directory)
    try:
        with reusing_large_blocks():
            async for part in data:
                await loop.run_in_executor(threads, _write, file, part)
    except BaseException:
        file.close()
        raise
    return file


def _new_file(directory: Path) -> BinaryIO:
    """An empty file without a name, which the kernel deletes when it is closed or the process ends. Raises OSError."""
    return cast(BinaryIO, TemporaryFile(dir=directory, buffering=0))


def _make_plain(file: BinaryIO, directory: Path) -> BinaryIO:
    """The file itself, or a decompressed copy if it is compressed. Blocks. Raises Damaged, OSError."""
    if not is_compressed(Extent(file).read(HEAD_SIZE)):
        return file
    source, target = plain(Extent(file)), _new_file(directory)
    try:
        while part := source.read(_CHUNK):
            _write(target, part)
    except BaseException:
        target.close()
        raise
    return target


def _write(file: BinaryIO, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[file.write(rest) :]
