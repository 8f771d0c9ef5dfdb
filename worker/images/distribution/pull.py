"""Pulls images from a registry into the store; concurrent pulls of the same image share one transfer.

    tag ──► (index: the entry for this platform) manifest ──► configuration ──► missing layers

transfer.py fetches and unpacks the missing layers. Images that only other nodes have are copied from them in the same
way.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from flota.base.background import cancel
from flota.base.fairness import FairLimiter, current_owner
from flota.rpc.errors import Unavailable
from flota.specs.images.image_ownership import pull_receipt
from flota.specs.images.image_references import ImageReference
from flota.worker.images.archives.archives import digest_of, made
from flota.worker.images.config import ImageConfig
from flota.worker.images.distribution.credentials import credentials
from flota.worker.images.distribution.resolving import manifests_of
from flota.worker.images.distribution.transfer import Store, Transfers
from flota.worker.images.errors import BadImage
from flota.worker.images.index.index import Provenance
from flota.worker.images.layers.compression import Readable
from flota.worker.images.layers.layers import Layers
from flota.worker.images.metrics import PULL, PULLS
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.progress import Arrivals, Attempts, Progress, Report, observer
from flota.worker.images.registry.client import Registries
from flota.worker.images.registry.partial_blobs import PartialBlobs

if TYPE_CHECKING:
    from flota.worker.images.peer_transfer.fetching import OtherNodes

# Limits of concurrent pulls, per node and per stack. Each pull uses up to four of the store's registry threads, and
# lookups need the rest.
_MAX_PULLS, _MAX_STACK_PULLS = 14, 8

_UNKNOWN = Provenance()
# The leader stores a grant within seconds of a pull, so only recent pulls matter.
_MAX_RECEIPTS = 200

type _Work = Callable[[Report], Coroutine[Any, Any, str]]
# The second item is the credentials for a registry pull, or the image ID for a copy from other nodes.
type _Key = tuple[str, str, MachinePlatform, Provenance]


@dataclass(eq=False)
class _Pull:
    """A pull in progress, and the progress callbacks of its callers."""

    task: asyncio.Task[str]
    listeners: list[Report]
    owner: str
    has_slot: bool
    # The listeners that also follow the pulls ahead of this one, while it is queued.
    observers: list[Report] = field(default_factory=list)


class Puller:
    """Pulls images. `partial_blobs` holds partial downloads, and `store` stores an image and returns its ID."""

    def __init__(
        self,
        registries: Registries,
        layers: Layers,
        platform: MachinePlatform,
        partial_blobs: PartialBlobs,
        store: Store,
    ) -> None:
        self._registries = registries
        self._platform = platform
        self.transfers = Transfers(layers, partial_blobs, store)
        self._limiter = FairLimiter(_MAX_PULLS, _MAX_STACK_PULLS)
        self._pulls: dict[_Key, list[_Pull]] = {}
        self._tasks: set[asyncio.Task[str]] = set()
        self._stopping = False
        self._received_bytes = 0
        # By image name. If repeated bytes counted, queued pulls that keep failing would extend each other forever.
        self._attempts = Attempts[str]()
        # (image ID, receipt) for the latest pulls with a login. A hash of a password is not written to disk.
        self.receipts = deque[tuple[str, str]](maxlen=_MAX_RECEIPTS)

    async def pull(
        self, name: ImageReference, auth: str, report: Report, platform: MachinePlatform, kept_for: tuple[str, ...] = ()
    ) -> str:
        """Pull the image for `platform` and return its ID. `report` receives progress messages.

        An image that is pulled with credentials is restricted to the services `kept_for`, if there are any.
        Raises ImageNotFound, BadImage, InvalidArgument (auth), PullRefused, RegistryUnavailable, Unavailable, OSError.
        """
        has_login = credentials(auth) is not None
        provenance = Provenance(with_login=True, kept_for=kept_for) if has_login else Provenance(anonymous=True)
        work = partial(self._pull, name, auth, platform, provenance)
        return await self._share((str(name), auth, platform, provenance), report, work)

    async def copy(
        self,
        name: ImageReference,
        image_id: str,
        nodes: OtherNodes,
        report: Report,
        *,
        or_pulled: bool = False,
        provenance: Provenance = _UNKNOWN,
    ) -> str:
        """Copy an image from other nodes. `or_pulled` must have the value that was passed to `find`.

        Raises NodesUnavailable, Unavailable, OSError.
        """
        work = partial(self._copy, name, image_id, nodes, or_pulled, provenance)
        return await self._share((str(name), image_id, self._platform, provenance), report, work)

    async def _share(self, key: _Key, report: Report, work: _Work) -> str:
        """Run `work` once for all concurrent callers with the same key.

        A caller does not join a pull that is still queued behind another stack's concurrency limit.
        """
        pulls = self._pulls.setdefault(key, [])
        pull = next((one for one in pulls if one.has_slot or one.owner == current_owner.get()), None)
        if pull is None:
            pulls.append(pull := self._begin(key[0], work))
        observe = observer.get()
        listeners = report, observe
        pull.listeners.extend(listeners)
        pull.observers.append(observe)
        try:
            return await asyncio.shield(pull.task)
        except asyncio.CancelledError:
            if self._stopping and pull.task.cancelled():
                raise Unavailable("this node's worker stops: try again later") from None
            raise
        finally:
            pull.observers.remove(observe)
            for listener in listeners:
                pull.listeners.remove(listener)
            if not pull.listeners:
                # The work is done, or its last caller was cancelled.
                pull.task.cancel()
                pulls.remove(pull)
                if not pulls:
                    del self._pulls[key]

    async def stop(self) -> None:
        """Abort pulls in progress with Unavailable."""
        self._stopping = True
        await cancel(*self._tasks)

    def _begin(self, name: str, work: _Work) -> _Pull:
        listeners: list[Report] = []

        def report(arrivals: Arrivals, progress: Progress) -> None:
            for listener in list(listeners):
                listener(progress)
            before = arrivals.bytes
            arrivals.note(progress)
            if arrivals.bytes > before:
                self._received_bytes += arrivals.bytes - before
                self._advance_queue(pull)

        def ended(task: asyncio.Task[str]) -> None:
            self._tasks.discard(task)
            # Retrieve the exception even if no caller is left to do so.
            error = None if task.cancelled() else task.exception()
            PULLS.labels("given up" if task.cancelled() else "failed" if error is not None else "done").inc()
            if not task.cancelled() and error is None:
                PULL.observe(loop.time() - began)
                self._attempts.forget(name)

        async def run() -> str:
            # Pulls that began at the same moment may have taken the last slots since.
            pull.has_slot = self._limiter.has_slot(owner)
            with self._attempts.attempt(name) as arrivals:
                async with self._limiter.slot():
                    pull.has_slot = True
                    return await work(partial(report, arrivals))

        loop, owner = asyncio.get_running_loop(), current_owner.get()
        began = loop.time()
        task = asyncio.create_task(run(), name=f"pull {name}")
        self._tasks.add(task)
        task.add_done_callback(ended)
        pull = _Pull(task, listeners, owner, self._limiter.has_slot(owner))
        return pull

    def _advance_queue(self, ahead: _Pull) -> None:
        """Report an advance to the pulls that wait for the slot of `ahead`, so that their updates do not time out."""
        pulls = [pull for shared in self._pulls.values() for pull in shared]
        is_full = sum(pull.has_slot for pull in pulls) >= _MAX_PULLS
        for pull in pulls:
            if not pull.has_slot and (is_full or pull.owner == ahead.owner):
                for observe in pull.observers:
                    observe(Progress("Waiting for other downloads", self._received_bytes))

    async def _pull(
        self, name: ImageReference, auth: str, platform: MachinePlatform, provenance: Provenance, report: Report
    ) -> str:
        if name.digest:
            # The digest alone identifies the image; a tag beside it has no effect.
            name = replace(name, tag="")
        async with self._registries.repository(name, auth) as repository:
            report(Progress(f"Pulling from {name.familiar_name}"))
            chain = await manifests_of(repository, name, platform)
            if platform != self._platform:
                # An index digest must resolve to this machine's image, so do not record it for another platform's
                # image.
                del chain[:-1]
            manifest, digests = chain[-1], tuple(one.digest for one in chain)
            configuration = await repository.configuration(manifest.config)
            if digest_of(configuration) != manifest.config:
                raise BadImage(f"{name.familiar} is damaged: its configuration's digest is {digest_of(configuration)}")
            blobs = list(zip(manifest.layers, manifest.sizes, strict=True))
            image = made(configuration, [_absent] * len(blobs), names=(name,), digests=digests, manifest=manifest.data)
            image = replace(image, indexes=tuple(one.data for one in chain[:-1]), provenance=provenance)
            if provenance.with_login:
                # The report that announces the image must already have the receipt.
                self.receipts.append((manifest.config, pull_receipt(name, auth)))
            image_id = await self.transfers.complete(repository, image, blobs, report, trusted=False)
            report(Progress(f"Digest: {digests[0]}"))
            return image_id

    async def _copy(
        self,
        name: ImageReference,
        image_id: str,
        nodes: OtherNodes,
        or_pulled: bool,
        provenance: Provenance,
        report: Report,
    ) -> str:
        """Copy from other nodes, which send layers as plain tars."""
        asked = name.digest or str(name)
        if name.digest:
            name = replace(name, tag="")
        async with nodes.source(asked, image_id, or_pulled=or_pulled) as source:
            report(Progress(f"Copying {name.familiar_name} from other nodes"))
            remote = await source.describe()
            try:
                diff_ids = ImageConfig.parse(remote.configuration).diff_ids
            except ValueError as error:
                raise BadImage(f"the image's configuration: {error}") from None
            if len(diff_ids) != len(remote.layer_sizes):
                raise BadImage(f"image {image_id} has {len(diff_ids)} layers, another node {len(remote.layer_sizes)}")
            blobs = list(zip(diff_ids, remote.layer_sizes, strict=True))
            # An image that is in no registry is known by its id.
            digests = tuple(map(digest_of, remote.manifests)) or ((image_id,) if name.digest else ())
            manifest = remote.manifests[-1] if remote.manifests else b""
            image = made(
                remote.configuration, [_absent] * len(blobs), names=(name,), digests=digests, manifest=manifest
            )
            image = replace(image, indexes=tuple(remote.manifests[:-1]), provenance=provenance)
            return await self.transfers.complete(source, image, blobs, report, trusted=True)


def _absent() -> Readable:
    raise AssertionError("a layer is opened that is neither in the store nor fetched")
