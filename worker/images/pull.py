"""Pulls images from a registry into the store; concurrent pulls of the same image share one transfer.

    tag ──► (index: the entry for this platform) manifest ──► configuration ──► missing layers

Layers are fetched several at a time. Each is unpacked as soon as it is complete and verified, while others are still
being fetched; layers in the store are not fetched again. An interrupted pull leaves its complete and partial layers for
the next one to resume. Images that only other nodes have are copied from them in the same way.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flota.base.background import TaskGroup, cancel, to_the_end
from flota.base.notifier import Notifier
from flota.rpc.errors import Unavailable
from flota.v1.image_references import ImageReference
from flota.worker.images.archives import FoundImage, Manifest, choose, descriptor_digest, digest_of, made
from flota.worker.images.compression import Readable
from flota.worker.images.config import ImageConfig
from flota.worker.images.errors import BadImage, PullRefused, RegistryUnavailable
from flota.worker.images.layers import Layers, chain_ids
from flota.worker.images.metrics import PULL, PULLS
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.progress import Progress, Report, Transfer
from flota.worker.images.registry.client import Registries
from flota.worker.images.registry.partial_blobs import PartialBlobs

if TYPE_CHECKING:
    from flota.worker.images.nodes.fetching import OtherNodes, Source
    from flota.worker.images.registry.repository import Repository

# Concurrent layers of one image: more would share the same bandwidth, fewer leave it idle while one is slow to begin.
_AT_ONCE = 4

Store = Callable[[FoundImage], Coroutine[Any, Any, str]]
_Work = Callable[[Report], Coroutine[Any, Any, str]]
# The image's name, the credentials or its id, and the platform.
_Key = tuple[str, str, MachinePlatform]


@dataclass
class _Pull:
    """A pull in progress, and the progress callbacks of its callers."""

    task: asyncio.Task[str]
    listeners: list[Report]


class Puller:
    """`partial_blobs` are layers being fetched; `store` stores an image and returns its id."""

    def __init__(
        self,
        registries: Registries,
        layers: Layers,
        platform: MachinePlatform,
        partial_blobs: PartialBlobs,
        store: Store,
    ) -> None:
        self._registries = registries
        self._layers = layers
        self._platform = platform
        self._partial_blobs = partial_blobs
        self._store = store
        self._pulls: dict[_Key, _Pull] = {}
        self._tasks: set[asyncio.Task[str]] = set()
        self._stopping = False

    async def pull(self, name: ImageReference, auth: str, report: Report, platform: MachinePlatform) -> str:
        """Pull the image for `platform`; its id. `report` gets progress messages.

        Raises ImageNotFound, BadImage, InvalidArgument (auth), PullRefused, RegistryUnavailable, Unavailable, OSError.
        """
        return await self._share((str(name), auth, platform), report, partial(self._pull, name, auth, platform))

    async def copy(self, name: ImageReference, image_id: str, nodes: "OtherNodes", report: Report) -> str:
        """Copy the image of that id from other nodes. Raises NodesUnavailable, Unavailable, OSError."""
        return await self._share(
            (str(name), image_id, self._platform), report, partial(self._copy, name, image_id, nodes)
        )

    async def _share(self, key: "_Key", report: Report, work: "_Work") -> str:
        """Do `work` once for all concurrent callers with the same key."""
        pull = self._pulls.get(key)
        if pull is None:
            pull = self._pulls[key] = self._begin(key[0], work)
        pull.listeners.append(report)
        try:
            return await asyncio.shield(pull.task)
        except asyncio.CancelledError:
            if self._stopping and pull.task.cancelled():
                raise Unavailable("this node's worker stops: try again later") from None
            raise
        finally:
            pull.listeners.remove(report)
            if not pull.listeners:
                # The work is done, or its last caller was cancelled.
                pull.task.cancel()
                if self._pulls.get(key) is pull:
                    del self._pulls[key]

    async def stop(self) -> None:
        """Pulls in progress end with Unavailable."""
        self._stopping = True
        await cancel(*self._tasks)

    def _begin(self, name: str, work: "_Work") -> _Pull:
        listeners: list[Report] = []

        def report(progress: Progress) -> None:
            for listener in list(listeners):
                listener(progress)

        def ended(task: asyncio.Task[str]) -> None:
            self._tasks.discard(task)
            # Retrieve the exception even if no caller is left to do so.
            error = None if task.cancelled() else task.exception()
            PULLS.labels("given up" if task.cancelled() else "failed" if error is not None else "done").inc()
            if not task.cancelled() and error is None:
                PULL.observe(loop.time() - began)

        loop = asyncio.get_running_loop()
        began = loop.time()
        task = asyncio.create_task(work(report), name=f"pull {name}")
        self._tasks.add(task)
        task.add_done_callback(ended)
        return _Pull(task, listeners)

    async def _pull(self, name: ImageReference, auth: str, platform: MachinePlatform, report: Report) -> str:
        if name.digest:
            # The digest alone identifies the image; a tag beside it has no effect.
            name = replace(name, tag="")
        async with self._registries.repository(name, auth) as repository:
            report(Progress(f"Pulling from {name.familiar_name}"))
            manifest, digests, index = await self._manifest(repository, name, platform)
            configuration = await repository.configuration(manifest.config)
            if digest_of(configuration) != manifest.config:
                raise BadImage(f"{name.familiar} is damaged: its configuration's digest is {digest_of(configuration)}")
            arrival = _Arrival(manifest.layers, manifest.sizes, report, self._partial_blobs)
            image = made(configuration, arrival.openers(), names=(name,), digests=digests, manifest=manifest.data)
            image_id = await self._complete(repository, replace(image, index=index), arrival)
            report(Progress(f"Digest: {digests[0]}"))
            return image_id

    async def _copy(self, name: ImageReference, image_id: str, nodes: "OtherNodes", report: Report) -> str:
        """Copy from other nodes, which send layers uncompressed."""
        asked = name.digest or str(name)
        if name.digest:
            name = replace(name, tag="")
        async with nodes.source(asked, image_id) as source:
            report(Progress(f"Copying {name.familiar_name} from other nodes"))
            there = await source.describe()
            try:
                diff_ids = ImageConfig.parse(there.configuration).diff_ids
            except ValueError as error:
                raise BadImage(f"the image's configuration: {error}") from None
            if len(diff_ids) != len(there.layer_sizes):
                raise BadImage(f"image {image_id} has {len(diff_ids)} layers, another node {len(there.layer_sizes)}")
            arrival = _Arrival(diff_ids, there.layer_sizes, report, self._partial_blobs)
            # An image that is in no registry is known by its id.
            digests = tuple(map(digest_of, there.manifests)) or ((image_id,) if name.digest else ())
            manifest = there.manifests[-1] if there.manifests else b""
            image = made(there.configuration, arrival.openers(), names=(name,), digests=digests, manifest=manifest)
            index = there.manifests[0] if len(there.manifests) > 1 else b""
            return await self._complete(source, replace(image, index=index), arrival)

    async def _complete(self, source: "Repository | Source", image: FoundImage, arrival: "_Arrival") -> str:
        """Fetch the missing layers and store the image."""
        chain = chain_ids(image.config.diff_ids)
        with self._layers.pinned(chain):
            missing = [number for number, chain_id in enumerate(chain) if chain_id not in self._layers]
            arrival.expect(missing)
            return await (self._fetch(source, image, arrival) if missing else self._store(image))

    async def _manifest(
        self, repository: "Repository", name: ImageReference, platform: MachinePlatform
    ) -> tuple[Manifest, tuple[str, ...], bytes]:
        """The image's manifest, the digests it is known by, and the index if it was chosen from one."""
        manifest = await self._checked(repository, name)
        if not manifest.is_index:
            return manifest, (manifest.digest,), b""
        chosen = descriptor_digest(choose(manifest.images(), platform, name.familiar))
        image = await self._checked(repository, replace(name, tag="", digest=chosen))
        # The index's digest must lead to the image for this machine, so one for another platform does not get it.
        if platform != self._platform:
            return image, (image.digest,), b""
        return image, (manifest.digest, image.digest), manifest.data

    async def _checked(self, repository: "Repository", name: ImageReference) -> Manifest:
        data = await repository.manifest(name)
        digest = digest_of(data)
        if name.digest and digest != name.digest:
            raise BadImage(f"{name.familiar} is damaged: the digest of what the registry has is {digest}")
        return Manifest(data, digest)

    async def _fetch(self, source: "Repository | Source", image: FoundImage, arrival: "_Arrival") -> str:
        """Fetch and unpack at the same time."""
        keep = False
        self._partial_blobs.hold(arrival.wanted)
        try:
            try:
                async with TaskGroup() as group:
                    places = asyncio.Semaphore(_AT_ONCE)
                    for digest in arrival.wanted:
                        group.create_task(self._layer(source, digest, arrival, places))
                    stored = group.create_task(self._store(replace(image, arrival=arrival.wait)))
            except BaseExceptionGroup as errors:
                # The first error is the cause; the other tasks were cancelled.
                raise errors.exceptions[0] from None
            return stored.result()
        except RegistryUnavailable:
            self._layers.keep_for_retry(chain_ids(image.config.diff_ids))
            keep = True
            raise
        except (Unavailable, PullRefused, asyncio.CancelledError):
            # A retry resumes from the partial layers; after other errors they are useless.
            keep = True
            raise
        finally:
            await to_the_end(self._partial_blobs.release(arrival.wanted, keep=keep))

    async def _layer(
        self, source: "Repository | Source", digest: str, arrival: "_Arrival", places: asyncio.Semaphore
    ) -> None:
        async with places:
            await source.layer(self._partial_blobs, digest, arrival.size(digest), partial(arrival.note, digest))
        arrival.finish(digest)


class _Arrival:
    """The layers of an image being fetched: wakes up waiters, and reports progress."""

    def __init__(
        self, layers: Sequence[str], sizes: Sequence[int], report: Report, partial_blobs: PartialBlobs
    ) -> None:
        self._partial_blobs = partial_blobs
        self._layers = layers
        self._sizes = dict(zip(layers, sizes, strict=True))
        self._transfer = Transfer("Downloading", report)
        # Digests of the missing layers, lowest first.
        self.wanted: list[str] = []
        self._complete: set[str] = set()
        self._changes = Notifier()

    def openers(self) -> list[Callable[[], Readable]]:
        """A function for each layer that opens its file."""
        return [partial(_open, self._partial_blobs.path(digest)) for digest in self._layers]

    def expect(self, missing: list[int]) -> None:
        """Set which layers to fetch, by number."""
        self.wanted = list(dict.fromkeys(self._layers[number] for number in missing))
        self._transfer.sizes = {digest: self._sizes[digest] for digest in self.wanted}
        for digest in dict.fromkeys(self._layers):
            if digest not in self.wanted:
                self._transfer.say(digest, "Already exists")

    def size(self, digest: str) -> int:
        """Size in bytes from the manifest; 0 = unknown."""
        return self._sizes[digest]

    def note(self, digest: str, size: int, words: str) -> None:
        """Note the bytes received of a layer, and pass on a message if there is one."""
        self._transfer.note(digest, size, words)

    def finish(self, digest: str) -> None:
        """Mark a layer as complete and verified."""
        self._transfer.done[digest] = self._sizes[digest]
        self._complete.add(digest)
        self._transfer.say(digest, "Download complete")
        self._changes.notify()

    async def wait(self, number: int) -> None:
        """Wait until a layer is complete."""
        await self._changes.wait_for(lambda: self._layers[number] in self._complete)


def _open(path: Path) -> Readable:
    return path.open("rb", buffering=0)
