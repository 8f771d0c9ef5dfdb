"""Unpacked layers: each is a directory that overlayfs can mount, shared by all images that have it.

    STATE/images/layers/NAME     complete layers, listed in the index
                /recipes/NAME    how to recreate a layer's tar (tar_split.py)
                /incoming/NAME   being unpacked

A layer is identified by its chain ID (OCI image-spec, config.md), a digest of the layer and all layers below it. It is
moved into place only after its content has matched the digest in the image. A directory that the index does not list is
left over from a crash or a deletion, and is deleted. Concurrent callers share one unpacking of a layer.

Layers are unpacked in parallel while they are downloaded. A layer waits for the lower layers only if it needs one of
their files. If early unpacking fails, unverified data may be the cause, so the layer is unpacked again after
verification.

Anybody can read an image's layer digests and list them in another image. A registry or an archive must therefore supply
the content of a private layer (one that was built for a stack) even if the store already has it.
"""

import asyncio
import hashlib
import secrets
import struct
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, suppress
from io import IOBase
from pathlib import Path

import structlog
from zlib_ng import zlib_ng

from flota.base.background import to_the_end
from flota.base.fairness import FairLimiter
from flota.base.files import path_checks
from flota.base.processes.own_memory import reusing_large_blocks
from flota.rpc.errors import FlotaError, Unavailable
from flota.worker.files import private_directories
from flota.worker.images.archives.archives import FoundImage
from flota.worker.images.blocking import in_thread
from flota.worker.images.errors import BadImage, BadLayer, Withdrawn
from flota.worker.images.index.catalogue import Catalogue
from flota.worker.images.index.index import LayerRecord
from flota.worker.images.layers.compression import Damaged, Readable, plain
from flota.worker.images.layers.incoming_layer import ArrivingLayer
from flota.worker.images.layers.tar_split import replay
from flota.worker.images.layers.unpack import LateLowers, total_size, unpack
from flota.worker.images.metrics import UNPACKED
from flota.worker.runtime.execution import processes

_log = structlog.get_logger("images")
# Maximum number of layers unpacked concurrently. More would only compete for the disk and the CPUs.
_AT_ONCE = 2
# Maximum number of layers unpacked during their download, which mostly wait for data. Others are unpacked afterwards.
_EARLY = 8
_DELETION_LIMIT = 3600.0
# Seconds for which the layers of a failed pull are kept.
_RETRY_PERIOD = 600.0
_READ_SIZE = 1 << 20

# The tasks that provide a layer's lower layers, lowest first. Each returns its layer's directory name.
type _Below = Sequence[asyncio.Task[str]]
type _Lowers = Sequence[Path] | LateLowers
type _Tar = AbstractContextManager[Readable]


def chain_ids(diff_ids: Sequence[str]) -> list[str]:
    """The chain id of every layer of an image, lowest first."""
    chain: list[str] = []
    for diff_id in diff_ids:
        if chain:
            digest = hashlib.sha256(f"{chain[-1]} {diff_id}".encode()).hexdigest()
            chain.append(f"sha256:{digest}")
        else:
            chain.append(diff_id)
    return chain


class Layers:
    """The layers in `directory`. Those in the current `catalogue` are kept."""

    def __init__(self, directory: Path, threads: Executor, catalogue: Callable[[], Catalogue]) -> None:
        self.directory = directory / "layers"
        self.recipes = directory / "recipes"
        self.incoming = directory / "incoming"
        self._threads = threads
        self._catalogue = catalogue
        self._records: dict[str, LayerRecord] = {}
        # Reference counts of callers that are about to use a layer.
        self._pinned: Counter[str] = Counter()
        # Pinned layers that are private but not yet in the catalogue.
        self._private: set[str] = set()
        self._unpacking: dict[str, asyncio.Future[None]] = {}
        self._limiter = FairLimiter(_AT_ONCE)
        self._early_places = _EARLY
        self._early_threads = ThreadPoolExecutor(_EARLY, "unpacking")
        self._to_delete: list[Path] = []
        self._deleting: asyncio.Task[None] | None = None
        self._stopping = threading.Event()
        self._unpin_timers: set[asyncio.TimerHandle] = set()

    def open(self, records: Mapping[str, LayerRecord], boot: str) -> None:
        """Create the directories, register these layers and find leftover directories. Blocks. Raises OSError."""
        self._boot = boot
        self._records = dict(records)
        known = {place / one.directory for one in records.values() for place in (self.directory, self.recipes)}
        for place in (self.directory, self.recipes, self.incoming):
            # Keep the directory private. Otherwise other users could run the images' set-user-ID programs, even
            # outdated ones.
            private_directories.directory(place)
            self._to_delete += set(place.iterdir()) - known

    def start(self) -> None:
        """After `open`: delete leftover directories."""
        self._delete()

    async def stop(self) -> None:
        """Abort unpacking with Unavailable. Pending deletions resume at the next start."""
        self._stopping.set()
        await asyncio.get_running_loop().run_in_executor(None, self._early_threads.shutdown)
        for handle in self._unpin_timers:
            handle.cancel()
        if self._deleting is not None:
            self._deleting.cancel()
            await asyncio.wait([self._deleting])

    def is_complete(self, record: LayerRecord, boot: str) -> bool:
        """Whether the layer exists and, if the machine went down before it was synced, has its full size. Blocks.

        The size is a valid check because file systems update a file's size only after writing its content. That
        does not hold after a failed sync, so such a layer is compared with its digest.
        """
        directory = self.directory / record.directory
        if record.failed_sync not in ("", boot) and record.tar_size:
            try:
                replay(self.recipes / record.directory, directory, record.diff_id, lambda part: None)
            except FlotaError, OSError, ValueError, struct.error, zlib_ng.error:  # type: ignore[misc]  # a wrong stub
                return False
        return path_checks.is_dir(directory) and (record.boot in ("", boot) or total_size(directory) == record.size)

    @contextmanager
    def pinned(self, chain: Sequence[str]) -> Iterator[None]:
        """Protect these layers from deletion for the duration of the block. They need not exist yet."""
        self._pinned.update(chain)
        try:
            yield
        finally:
            self._pinned.subtract(chain)
            self.collect()

    def keep_for_retry(self, chain: Sequence[str]) -> None:
        """Protect the layers of a failed pull for a while, because the pull is likely to be retried."""
        self._pinned.update(chain)
        handle = asyncio.get_running_loop().call_later(_RETRY_PERIOD, self._unpin, tuple(chain))
        self._unpin_timers.add(handle)

    def _unpin(self, chain: Sequence[str]) -> None:
        now = asyncio.get_running_loop().time()
        self._unpin_timers = {one for one in self._unpin_timers if one.when() > now}
        self._pinned.subtract(chain)
        self.collect()

    def __contains__(self, chain_id: str) -> bool:
        return chain_id in self._records

    def mark_private(self, chain: Sequence[str]) -> None:
        """Treat these pinned layers as private until the catalogue has them."""
        self._private.update(chain)

    def is_private(self, chain_id: str) -> bool:
        """Whether the layer is stored, but only as part of a stack's private image or of the build cache."""
        catalogue = self._catalogue()
        return chain_id in (catalogue.private_layers if chain_id in catalogue.index.layers else self._private)

    def record(self, chain_id: str) -> LayerRecord:
        """Return the record of a layer that is in use or pinned."""
        return self._records[chain_id]

    @asynccontextmanager
    async def provided(self, image: FoundImage) -> AsyncIterator[dict[str, LayerRecord]]:
        """Provide the image's layers by chain ID, lowest first, and unpack the missing ones.

        After the block, layers that are not in the catalogue are deleted. Raises BadImage, Unavailable, OSError.
        """
        chain = chain_ids(image.config.diff_ids)
        with self.pinned(chain):
            try:
                async with asyncio.TaskGroup() as group:
                    below: list[asyncio.Task[str]] = []
                    for number, chain_id in enumerate(chain):
                        below.append(group.create_task(self._provide(image, number, chain_id, tuple(below))))
            except BaseExceptionGroup as errors:
                # The first error is the cause; the other tasks were cancelled.
                raise errors.exceptions[0] from None
            yield {chain_id: self._records[chain_id] for chain_id in chain}

    def collect(self) -> list[str]:
        """Delete unused layers in the background, and return their chain IDs."""
        used = self._catalogue().index.layers
        unused = [one for one in self._records if one not in used and self._pinned[one] <= 0]
        self._pinned = +self._pinned
        self._private &= self._pinned.keys()
        for name in [self._records.pop(chain_id).directory for chain_id in unused]:
            self._to_delete += [self.directory / name, self.recipes / name]
        self._delete()
        return unused

    async def until_deleted(self) -> None:
        """Wait until the collected layers are deleted from the disk."""
        if self._deleting is not None:
            await asyncio.wait([self._deleting])

    async def _provide(self, image: FoundImage, number: int, chain_id: str, below: _Below) -> str:
        """Return the layer's directory name, once the layer and all lower layers are complete."""
        diff_id, arriving = image.config.diff_ids[number], image.arriving.get(number)
        if arriving is not None:
            await arriving.begun()
            async with self._exclusively(chain_id):
                if chain_id not in self._records and self._early_places:
                    await self._unpack_early(arriving, diff_id, chain_id, below)
            await arriving.verified()
        lowers = [self.directory / name for name in await _names(below)]
        async with self._exclusively(chain_id):
            if chain_id not in self._records:
                async with self._limiter.slot():
                    unpacking = self._record(chain_id, self._threads, diff_id, _tar_of(image.layers[number]), lowers)
                    # Wait even if cancelled: the thread cannot be interrupted, and its result must be recorded.
                    await to_the_end(unpacking)
            elif number in image.unproven and self.is_private(chain_id):
                async with self._limiter.slot():
                    await to_the_end(in_thread(self._threads, self._prove, diff_id, _tar_of(image.layers[number])))
        return self._records[chain_id].directory

    @asynccontextmanager
    async def _exclusively(self, chain_id: str) -> AsyncIterator[None]:
        """Let one caller at a time unpack a layer. If that caller fails, the next one tries with its own source."""
        while (pending := self._unpacking.get(chain_id)) is not None:
            await asyncio.wait([pending])
        self._unpacking[chain_id] = done = asyncio.get_running_loop().create_future()
        try:
            yield
        finally:
            del self._unpacking[chain_id]
            done.set_result(None)

    async def _unpack_early(self, layer: ArrivingLayer, diff_id: str, chain_id: str, below: _Below) -> None:
        """Try to unpack a layer while it arrives."""
        stop = threading.Event()
        names: Future[list[str]] = Future()

        async def tell_names() -> None:
            # A lower layer's failure is reported by that layer's own task.
            with suppress(FlotaError, OSError):
                names.set_result(await _names(below))

        lowers = LateLowers(self.directory, names.result)
        self._early_places -= 1
        telling = asyncio.create_task(tell_names())
        unpacking = asyncio.create_task(
            self._record(chain_id, self._early_threads, diff_id, layer.unpacking(stop), lowers)
        )
        try:
            await asyncio.wait([unpacking])
        finally:
            stop.set()
            telling.cancel()
            if not names.done():
                names.set_exception(Withdrawn("the layers below were given up"))
            await to_the_end(asyncio.wait([unpacking, telling]))
            self._early_places += 1
            failure = unpacking.exception()
        if isinstance(failure, FlotaError | OSError):
            self._delete()
            await self.until_deleted()
        elif failure is not None:
            raise failure

    async def _record(self, chain_id: str, threads: Executor, diff_id: str, tar: _Tar, below: _Lowers) -> None:
        loop = asyncio.get_running_loop()
        self._records[chain_id] = await loop.run_in_executor(threads, self._unpack, diff_id, tar, below)
        UNPACKED.inc()

    def _unpack(self, diff_id: str, tar: _Tar, below: _Lowers) -> LayerRecord:
        name = secrets.token_hex(6)
        incoming = self.incoming / name
        incoming.mkdir()
        # Set the mode explicitly, so that it does not depend on the umask.
        incoming.chmod(0o755)
        recipe = self.recipes / name
        try:
            with reusing_large_blocks(), tar as source, recipe.open("w+b") as file:
                made = unpack(_Stoppable(source, self._stopping), incoming, below, file)
            if made.diff_id != diff_id:
                raise BadLayer(f"it is damaged: its digest is {made.diff_id}")
            incoming.rename(self.directory / name)
        except BaseException as error:
            self._to_delete += [incoming, recipe]
            if isinstance(error, BadLayer):
                raise BadImage(f"layer {diff_id}: {error}") from None
            raise
        return LayerRecord(name, diff_id, made.size, self._boot, made.tar_size)

    def _prove(self, diff_id: str, tar: _Tar) -> None:
        """Verify that `tar` has the digest `diff_id`. Blocks. Raises BadImage."""
        digest = hashlib.sha256()
        try:
            with tar as source:
                stoppable = _Stoppable(source, self._stopping)
                while data := stoppable.read(_READ_SIZE):
                    digest.update(data)
        except Damaged as error:
            raise BadImage(f"layer {diff_id}: {error}") from None
        if (found := f"sha256:{digest.hexdigest()}") != diff_id:
            raise BadImage(f"layer {diff_id}: it is damaged: its digest is {found}")

    def _delete(self) -> None:
        if self._to_delete and not self._stopping.is_set() and (self._deleting is None or self._deleting.done()):
            self._deleting = asyncio.create_task(self._delete_files())

    async def _delete_files(self) -> None:
        # Delete in a subprocess, which can be cancelled and does not hold the GIL.
        while paths := self._to_delete:
            self._to_delete = []
            try:
                done = await processes.run(["rm", "-rf", "--", *map(str, paths)], limit=_DELETION_LIMIT)
            except (OSError, TimeoutError) as error:
                _log.warning("cannot delete old layers", error=str(error))
            else:
                if done.code != 0:
                    _log.warning("cannot delete old layers", error=done.output)


async def _names(below: _Below) -> list[str]:
    """Return the directory names of the lower layers. Waiting for the last suffices, because it waits for the rest."""
    if below:
        # Unlike awaiting the task directly, asyncio.wait does not propagate a cancellation to it.
        await asyncio.wait([below[-1]])
    return [one.result() for one in below]


@contextmanager
def _tar_of(opener: Callable[[], Readable]) -> Iterator[Readable]:
    """Open a source as an uncompressed tar. Closes it explicitly, because an exception may keep a reference to it."""
    source = opener()
    try:
        yield plain(source)
    finally:
        if isinstance(source, IOBase):
            source.close()


class _Stoppable:
    """A source whose reads raise Unavailable once the store stops."""

    def __init__(self, source: Readable, stopping: threading.Event) -> None:
        self._source = source
        self._stopping = stopping

    def read(self, size: int, /) -> bytes:
        if self._stopping.is_set():
            raise Unavailable("this node's worker stops: try again later")
        return self._source.read(size)
