"""Fetches an image's missing layers, unpacks them during the download, and offers them to other nodes.

Several layers are fetched concurrently, each from other nodes if they serve it (peer_transfer/relaying.py), or else
from the image's origin. An interrupted transfer keeps its complete and partial layers, so that the next one can resume.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flota.base import conditions
from flota.base.background import to_the_end
from flota.base.processes.own_memory import reusing_large_blocks
from flota.rpc.errors import Unavailable
from flota.specs.images.image_ownership import has_owner
from flota.specs.images.image_references import ImageReference
from flota.worker.images.archives.archives import FoundImage
from flota.worker.images.errors import PullRefused, RegistryUnavailable
from flota.worker.images.layers.incoming_layer import ArrivingLayer
from flota.worker.images.layers.layers import Layers, chain_ids
from flota.worker.images.peer_transfer.fetching import OtherNodes
from flota.worker.images.peer_transfer.offers import Offers
from flota.worker.images.peer_transfer.relaying import Origin, Relay
from flota.worker.images.progress import Report, Transfer
from flota.worker.images.registry.partial_blobs import PartialBlobs

if TYPE_CHECKING:
    from flota.worker.images.registry.fetching import Note

# Concurrent downloads per image. More would only share the same bandwidth, and fewer would waste it on a slow start.
_AT_ONCE = 4
# In seconds. A download that makes no progress for _STALL_TIMEOUT is reported as a node condition.
_STALL_POLL_INTERVAL, _STALL_TIMEOUT = 2.0, 30.0
# Seconds for which the stall condition stays listed after a failed attempt, so that it persists across retries.
_STALL_TTL = 15.0

type Store = Callable[[FoundImage], Coroutine[Any, Any, str]]
# Fetches a layer from its origin, given its digest, its size, and a function for progress.
type _Fetch = Callable[[str, int, Note], Coroutine[Any, Any, None]]


class Transfers:
    """Downloads the layers of images. `store` unpacks and stores an image, and returns its ID."""

    def __init__(self, layers: Layers, partial_blobs: PartialBlobs, store: Store) -> None:
        self._layers = layers
        self._partial_blobs = partial_blobs
        self._store = store
        self.offers = Offers()
        # By the file of a blob: the transfers that need it. One of them fetches it, and the others wait.
        self._needing: dict[Path, list[Transfer]] = {}
        # The other nodes of the cluster, while this node is in one.
        self.nodes: OtherNodes | None = None

    async def complete(
        self, origin: Origin, image: FoundImage, blobs: Sequence[tuple[str, int]], report: Report, *, trusted: bool
    ) -> str:
        """Fetch and store an image with one name, and return its ID. `blobs` are its layers' digests and sizes.

        An origin that is not `trusted` must also supply the private layers that the store already has. Raises BadImage,
        Unavailable, OSError, and the errors of `origin`.
        """
        diff_ids = image.config.diff_ids
        chain = chain_ids(diff_ids)
        is_built = trusted and has_owner(image.config.labels, [str(name) for name in image.names])
        is_private = is_built or bool(image.provenance.kept_for)
        partial_blobs = self._partial_blobs.private() if is_private else self._partial_blobs
        with self._layers.pinned(chain), reusing_large_blocks():
            if is_private:
                self._layers.mark_private(chain)
            missing = {
                number: blobs[number]
                for number, one in enumerate(chain)
                if one not in self._layers or (not trusted and self._layers.is_private(one))
            }
            if not trusted:
                image = replace(image, unproven=frozenset(missing))
            progress = Transfer("Downloading", report)
            progress.sizes = dict(missing.values())
            for digest in dict(blobs):
                if digest not in progress.sizes:
                    progress.say(digest, "Already exists")
            held = {*progress.sizes, *(diff_ids[number] for number in missing)}
            keep = False
            partial_blobs.hold(held)
            try:
                image = _with_arriving(image, missing, partial_blobs)
                return await self._fetch(origin, image, progress, partial_blobs, is_private)
            except RegistryUnavailable:
                self._layers.keep_for_retry(chain)
                keep = True
                raise
            except Unavailable, PullRefused, asyncio.CancelledError:
                # Keep the partial layers, so that a retry can resume. After other errors they are useless.
                keep = True
                raise
            finally:
                await to_the_end(partial_blobs.release(held, keep=keep))

    async def _fetch(
        self, origin: Origin, image: FoundImage, progress: Transfer, partial_blobs: PartialBlobs, is_private: bool
    ) -> str:
        (name,), layers = image.names, list(dict.fromkeys(image.arriving.values()))
        async with AsyncExitStack() as stack:
            stack.enter_context(self.offers.offering(name, layers, is_private=is_private))
            relay = None
            if self.nodes is not None:
                manifests = [one for one in (*image.indexes, image.manifest) if one and name.digest]
                relay = Relay(self.nodes, origin, partial_blobs, str(name), image.id, manifests)
                await stack.enter_async_context(aclosing(relay))
            try:
                async with asyncio.TaskGroup() as group:
                    places, fetch = asyncio.Semaphore(_AT_ONCE), partial(origin.layer, partial_blobs)
                    for layer in layers:
                        group.create_task(self._layer(layer, relay, fetch, progress, places))
                    watchdog = group.create_task(_report_stalls(name, layers, progress))
                    stored = group.create_task(self._store(image))
                    # Do not wait for the last request to finish, because other nodes are waiting for these layers.
                    stored.add_done_callback(lambda _: _end(layers))
                    stored.add_done_callback(lambda _: watchdog.cancel())
            except BaseExceptionGroup as errors:
                # The first error is the cause; the other tasks were cancelled.
                raise errors.exceptions[0] from None
            conditions.clear(conditions.Code.IMAGE_TRANSFER_STALLED, name.familiar)
            return stored.result()

    async def _layer(
        self, layer: ArrivingLayer, relay: Relay | None, fetch: _Fetch, progress: Transfer, places: asyncio.Semaphore
    ) -> None:
        digest = layer.packed.digest
        with self._sharing_progress(layer, progress) as note:
            async with places, self.offers.fetching(digest):
                if layer.packed.proved or layer.tar.proved:
                    # Another pull has already fetched the layer.
                    layer.fill(layer.packed if layer.packed.proved else layer.tar)
                elif relay is not None and layer.size:
                    await relay.fetch(layer, note)
                if not layer.is_verified:
                    layer.fill(layer.packed)
                    await fetch(digest, layer.size, note)
        layer.end()
        progress.done[digest] = layer.size
        progress.say(digest, "Download complete")

    @contextmanager
    def _sharing_progress(self, layer: ArrivingLayer, own: Transfer) -> Iterator[Note]:
        """Provide a function that reports a layer's bytes to all transfers that need it, and its messages to `own`."""
        blob = layer.packed
        transfers = self._needing.setdefault(blob.path, [])

        def note(done: int, message: str) -> None:
            for transfer in transfers:
                transfer.note(blob.digest, done, message if transfer is own else "")

        transfers.append(own)
        try:
            yield note
        finally:
            transfers.remove(own)
            if not transfers:
                del self._needing[blob.path]


def _with_arriving(image: FoundImage, missing: dict[int, tuple[str, int]], partial_blobs: PartialBlobs) -> FoundImage:
    blob = partial_blobs.blob
    # An image may have the same layer twice.
    by_digest = {
        digest: ArrivingLayer(blob(digest), blob(image.config.diff_ids[number]), size)
        for number, (digest, size) in missing.items()
    }
    arriving = {number: by_digest[digest] for number, (digest, _) in missing.items()}
    openers = (arriving[number].open if number in arriving else one for number, one in enumerate(image.layers))
    return replace(image, layers=tuple(openers), arriving=arriving)


async def _report_stalls(name: ImageReference, layers: Sequence[ArrivingLayer], progress: Transfer) -> None:
    """Report a node condition while no data of an image arrives. Runs until all layers are here."""
    code, received = conditions.Code.IMAGE_TRANSFER_STALLED, None
    while True:
        await asyncio.sleep(_STALL_POLL_INTERVAL)
        if all(layer.ended for layer in layers):
            return conditions.clear(code, name.familiar)
        # The first poll only takes the baseline: a resumed download starts with the bytes of the last attempt.
        before, received = received, sum(progress.done.values())
        if before == received:
            cause = f"no data has arrived after {received:,} of {sum(progress.sizes.values()):,} bytes"
            conditions.report(code, name.familiar, cause, after=_STALL_TIMEOUT, ttl=_STALL_TTL)
        elif before is not None:
            conditions.clear(code, name.familiar)


def _end(layers: Sequence[ArrivingLayer]) -> None:
    for layer in layers:
        layer.end()
