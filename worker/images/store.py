"""ImageStore: finds, pulls, loads, imports, saves and pushes the images of one node.

The index is in index_store.py, the layers are in layers.py, reference counts and removal in garbage_collection.py.
Blocking work is done in threads.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, ParamSpec, TypeVar

from flota.base.background import to_the_end
from flota.rpc.errors import FlotaError, InvalidArgument, ResourceExhausted
from flota.v1.image_references import ImageReference
from flota.v1.local_pb2 import (
    GetSignaturesResponse,
    Image,
    ImportImageRequest,
    InspectImageResponse,
    PruneImagesResponse,
    RemoveImageResponse,
    ResolveImageResponse,
)
from flota.worker.images import archives, push, saving
from flota.worker.images.archives import FoundImage
from flota.worker.images.build_steps import BuildSteps
from flota.worker.images.catalogue import StoredImage
from flota.worker.images.committing import Commit, CommitOptions
from flota.worker.images.config import ImageConfig
from flota.worker.images.contents import TarContents
from flota.worker.images.errors import ImageNotFound, RegistryUnavailable, RegistryUnreachable, as_api_errors
from flota.worker.images.garbage_collection import CacheMounts, ImageReferences, Needs, needs_unknown
from flota.worker.images.gc_policy import Rules
from flota.worker.images.importing import Import
from flota.worker.images.index import ImageRecord
from flota.worker.images.index_store import IndexStore
from flota.worker.images.layers import Layers
from flota.worker.images.nodes.serving import SharedImages, unregistered_tags
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.progress import Report, ignore
from flota.worker.images.pull import Puller
from flota.worker.images.push import Pushed, Pusher
from flota.worker.images.registry.client import Registries
from flota.worker.images.registry.partial_blobs import KEPT, PartialBlobs
from flota.worker.images.resolving import resolve, resolved
from flota.worker.images.saving import CONFIG, SavedImage
from flota.worker.images.signatures import signatures
from flota.worker.images.uploads import make_plain, receive

if TYPE_CHECKING:
    from flota.worker.images.nodes.fetching import OtherNodes

_THREADS = 4
_CONNECTIONS = 64
PULL_LIMIT = 60.0
# Timeout in seconds for asking a registry for an image, when other nodes have one of that name.
_REGISTRY_LIMIT = 4.0

P = ParamSpec("P")
T = TypeVar("T")


Credentials = Callable[[], Awaitable[str]]
# No image is removed automatically.
NEVER = Rules(max_age=0, high=0)


async def _no_credentials() -> str:
    return ""


class ImageStore:
    """The images of this node. One instance per worker; all methods on the event loop."""

    def __init__(
        self,
        directory: Path,
        *,
        insecure_registries: Collection[str] = (),
        pull_limit: float = PULL_LIMIT,
        rules: Rules = NEVER,
    ) -> None:
        """`directory` is STATE/images; `pull_limit` is the timeout of registries in seconds without a byte; `rules` say
        which images are removed automatically."""
        self._directory = directory.absolute()
        self._threads = ThreadPoolExecutor(_THREADS, "images")
        self._layers = Layers(self._directory, self._threads, lambda: self._index.catalogue.index.layers)
        self._index = IndexStore(self._directory, self._layers, self._threads)
        # Each thread blocks while its registry sends nothing.
        self._fetching = ThreadPoolExecutor(_CONNECTIONS, "fetching")
        self._partial_blobs = PartialBlobs(self._directory / "partial", self._fetching)
        self._references = ImageReferences(self._directory, self._index, self._layers, self._partial_blobs)
        self._platform = MachinePlatform.here()
        self._registries = Registries(insecure_registries, pull_limit, self._fetching)
        self._rules = rules
        self._saving = saving.Images(self._layers.directory, self._layers.recipes)
        self._puller = Puller(self._registries, self._layers, self._platform, self._partial_blobs, self._pulled)
        self._pusher = Pusher(self._registries, self._saving, self._layers.incoming, self._threads)
        self._collecting: asyncio.Task[None] | None = None
        self.shared = SharedImages(self._index, self._layers, self._saving)
        # The other nodes of the cluster, while this node is in one.
        self.nodes: OtherNodes | None = None

    @property
    def layers_directory(self) -> Path:
        """The parent of the directories in StoredImage.layers."""
        return self._layers.directory

    async def start(self) -> None:
        """Read the index. Raises OSError, ValueError (the index is damaged: no layer is touched then)."""
        await self._in_thread(self._index.open)
        await self._in_thread(self._partial_blobs.open)
        await self._partial_blobs.collect(KEPT)
        self._layers.start()
        self._index.schedule_sync()
        self._collecting = asyncio.create_task(self._references.collect_always(self._rules), name="collect images")

    async def stop(self) -> None:
        """Loads and pulls in progress end with Unavailable."""
        if self._collecting is not None:
            self._collecting.cancel()
            await asyncio.wait([self._collecting])
        await self._puller.stop()
        await self._registries.stop()
        await self._layers.stop()
        await self._references.stop()
        await self._index.stop()
        await self.shared.stop()
        for threads in (self._threads, self._fetching):
            await asyncio.get_running_loop().run_in_executor(None, threads.shutdown)

    # Images of this node.

    async def find(self, reference: str) -> StoredImage:
        """Find an image by name[:tag], name@sha256:…, an id or the beginning of one. Raises ImageNotFound."""
        return self._index.catalogue.find(reference).image

    async def provide(self, reference: str, credentials: Credentials = _no_credentials) -> StoredImage:
        """The image for a task: this node's, or if it has none, another node's or the registry's.

        `credentials` (Docker's X-Registry-Auth) is only called if a registry may be asked. Raises what `pull` does.
        """
        with suppress(ImageNotFound):
            found = self._index.catalogue.find(reference).image
            if reference.startswith("sha256:") or self._platform.runs(found.config.os, found.config.architecture):
                return found
            # The stored image is for another platform. If the registry has no better one, it may still run, emulated.
            with suppress(FlotaError):
                return await self.pull(reference, await credentials())
            return found
        auth = await credentials()
        copied = await self._from_nodes(reference, auth)
        if copied is not None:
            return copied
        try:
            return await self.pull(reference, auth)
        except RegistryUnavailable as error:
            # Other nodes may have the registry's image.
            with suppress(FlotaError):
                if (copied := await self._from_nodes(reference, auth, registry_is_away=True)) is not None:
                    return copied
            if not isinstance(error, RegistryUnreachable):
                raise
            # Clusters without a registry load their images, so this one was simply not loaded.
            raise ImageNotFound(f"no such image: {reference} (on this node, and {error})") from None
        except ResourceExhausted:
            halves = await self._partial_blobs.collect(0)
            if not await self._references.collect(replace(self._rules, high=1, low=0), urgent=True) and not halves:
                raise
            await self._layers.until_deleted()
            return await self.pull(reference, auth)

    async def pull(
        self, reference: str, auth: str = "", report: Report = ignore, platform: MachinePlatform | None = None
    ) -> StoredImage:
        """Pull the image of that name from its registry; a digest that this node has is not pulled again.

        `auth` is Docker's X-Registry-Auth, `report` gets progress messages, `platform` is this node's if None. Raises
        ImageNotFound, BadImage, InvalidArgument, PullRefused, RegistryUnavailable, ResourceExhausted.
        """
        name = _name(reference)
        if name.digest and platform is None:
            with suppress(ImageNotFound):
                return self._index.catalogue.find(str(name)).image
        with as_api_errors():
            image_id = await self._puller.pull(name, auth, report, platform or self._platform)
        return self._index.catalogue.find(image_id).image

    async def resolve(self, reference: str, auth: str = "") -> ResolveImageResponse:
        """Pin a name for a service, so that all nodes run the same image: to the registry's digest, or to the id of an
        image that only nodes have.

        Raises ImageNotFound, BadImage, InvalidArgument, PullRefused, RegistryUnavailable, ResourceExhausted.
        """
        name = _name(reference)
        if self.nodes is not None and not name.digest:
            there = await self.nodes.find(str(name))
            mine = self._own(name)
            if mine and (there is None or there.several_platforms):
                raise ImageNotFound(f"{reference} was built or loaded by hand: each node has its own")
            if mine:
                return resolved(mine, self._index.configuration(mine))
            if there is not None and there.id and not there.several_platforms:
                try:
                    async with asyncio.timeout(_REGISTRY_LIMIT):
                        return await resolve(self._registries, name, auth)
                except (FlotaError, TimeoutError):
                    return ResolveImageResponse(digest=there.id, media_type=CONFIG, platforms=[there.platform])
        with as_api_errors():
            return await resolve(self._registries, name, auth)

    async def signatures(self, reference: str, auth: str = "") -> GetSignaturesResponse:
        """The image's signatures at the registry. Raises ImageNotFound, BadImage, InvalidArgument, PullRefused,
        RegistryUnavailable.
        """
        with as_api_errors():
            return await signatures(self._registries, _name(reference), auth)

    def _own(self, name: ImageReference) -> str:
        """The id of this node's image of that name, if the name did not come from a registry; else empty."""
        images = self._index.catalogue.index.images
        return next((one for one, record in images.items() if str(name) in unregistered_tags(one, record)), "")

    async def _from_nodes(self, reference: str, auth: str, *, registry_is_away: bool = False) -> StoredImage | None:
        """Copy an image that is in no registry, or in an unreachable one, from other nodes; None if they have none of
        that name.

        Raises NodesUnavailable, Unavailable, ResourceExhausted.
        """
        name = _name(reference)
        there = await self.nodes.find(name.digest or str(name)) if self.nodes is not None else None
        if there is None or not there.holders or self.nodes is None:
            return None
        if name.digest not in ("", there.id) and not registry_is_away:
            # The digest is a registry's.
            return None
        if not name.digest and not registry_is_away:
            with suppress(FlotaError, TimeoutError):
                async with asyncio.timeout(_REGISTRY_LIMIT):
                    await resolve(self._registries, name, auth)
                    return None
        with as_api_errors():
            image_id = await self._puller.copy(name, there.id, self.nodes, ignore)
        return self._index.catalogue.find(image_id).image

    async def tagged(self, reference: str, auth: str = "") -> list[str]:
        """The name with each of its tags at the registry. Raises like `resolve`."""
        name = _name(reference)
        with as_api_errors():
            async with self._registries.repository(name, auth) as repository:
                return [f"{name.familiar_name}:{tag}" for tag in sorted(await repository.tags())]

    def names_of(self, reference: str) -> list[str]:
        """The name with each of its tags on this node. Raises ImageNotFound, InvalidArgument."""
        repository = _name(reference).familiar_name
        names = [name for image in self.images() for name in image.references]
        found = sorted(name for name in names if ImageReference.parse(name).familiar_name == repository)
        if not found:
            raise ImageNotFound(f"no such image: {repository}")
        return found

    def images(self) -> list[Image]:
        """All images of this node."""
        return self._index.catalogue.images()

    @property
    def layers_size(self) -> int:
        """Bytes of the layers of all images."""
        index = self._index.catalogue.index
        return sum(layer.size for layer in index.without((), index.steps).layers.values())

    @property
    def steps_own_size(self) -> int:
        """Bytes of the layers that only cached steps have."""
        return sum(layer.size for layer in self._index.catalogue.index.layers.values()) - self.layers_size

    def describe(self, image_id: str) -> Image:
        """An image as an API message. Raises ImageNotFound."""
        return self._index.catalogue.describe(self._index.catalogue.find(image_id).image.id)

    def __len__(self) -> int:
        return len(self._index.catalogue)

    def here(self, reference: str) -> str:
        """The id of this node's image of that name. Raises ImageNotFound."""
        return self._index.catalogue.find(reference).image.id

    def hold(self, user: str, *image_ids: str) -> None:
        """Let the task `user` reference these images, and no others: they are not removed."""
        self._references.hold(user, *image_ids)

    def release(self, user: str) -> None:
        """Drop the task's references. Images whose removal waited for it are deleted."""
        self._references.release(user)

    def on_change(self, changed: Callable[[], None]) -> None:
        """Call `changed` now, and whenever images are added or removed."""
        self._index.changed = changed
        changed()

    def ask_for_needs(self, needs: Needs) -> None:
        """From now on `needs` says which images services need."""
        self._references.needs = needs

    def leave_cluster(self) -> None:
        """Called when this node leaves its cluster."""
        self.nodes = None
        self.ask_for_needs(needs_unknown)
        self._index.changed = lambda: None

    # Adding, removing and exporting images.

    async def load(self, data: AsyncIterator[bytes]) -> list[Image]:
        """Load all images for this machine from a tar of an OCI layout or of `docker save`, plain or compressed.

        Raises BadImage, ResourceExhausted, Unavailable (the worker stops).
        """
        with as_api_errors():
            file = await receive(data, self._layers.incoming, self._threads)
            # Threads cannot be interrupted, and other callers may wait for the layers.
            return await to_the_end(self._load(file))

    async def import_image(self, options: ImportImageRequest.Options, data: AsyncIterator[bytes]) -> Image:
        """Make an image of one layer from the tar of a root file system, plain or compressed.

        Raises InvalidArgument, BadImage, ResourceExhausted, Unavailable (the worker stops).
        """
        wanted = Import(options, self._platform)
        with as_api_errors():
            file = await receive(data, self._layers.incoming, self._threads)
            return await to_the_end(self._import(wanted, file))

    async def commit(self, image_id: str, options: CommitOptions, data: AsyncIterator[bytes]) -> Image:
        """Make an image with one more layer, from the tar of that layer.

        Raises ImageNotFound, InvalidArgument, BadImage, ResourceExhausted, Unavailable (the worker stops).
        """
        wanted = Commit(options, self._index.configuration(image_id))
        chain = self._index.catalogue.index.images[image_id].layers
        with self._layers.pinned(chain), as_api_errors():
            file = await receive(data, self._layers.incoming, self._threads)
            return await to_the_end(self._commit(wanted, file))

    def build_steps(self) -> BuildSteps:
        """For one build, which must close it."""
        return BuildSteps(self._index, self._layers)

    async def store_built(self, configuration: bytes, names: Sequence[ImageReference]) -> Image:
        """Store an image whose layers an open BuildSteps has. Raises OSError."""
        return await self._store(FoundImage(configuration, ImageConfig.parse(configuration), (), tuple(names)))

    def steps_usage(self) -> tuple[int, float]:
        """Bytes of the cached steps, whose layers images may share, and their last use in seconds since 1970."""
        index = self._index.catalogue.index
        layers = {step.layer for step in index.steps.values()}
        # An empty layer still has a tar.
        size = sum(index.layers[one].size or index.layers[one].tar_size for one in layers)
        return size, max((step.used for step in index.steps.values()), default=0.0)

    async def prune_steps(self) -> int:
        """Forget all cached steps; the bytes freed. Raises OSError."""
        return await to_the_end(self._references.prune_steps())

    def collect_too(self, cache_mounts: CacheMounts) -> None:
        """Have the policy for images remove these, too."""
        self._references.cache_mounts = cache_mounts

    async def make_room(self) -> None:
        """Collect now if the disk is past its high mark."""
        await self._references.make_room(self._rules)

    async def remove(self, reference: str, force: bool = False) -> RemoveImageResponse:
        """Remove a name, and the image with its last one. Raises ImageNotFound, ImageInUse."""
        with as_api_errors():
            return await to_the_end(self._references.remove(reference, force))

    async def prune(
        self,
        wanted: Callable[[ImageRecord, ImageConfig], bool],
        *,
        all: bool,
        only: Collection[str] | None = None,
    ) -> PruneImagesResponse:
        """Remove images that no task uses and that are `wanted`; those with tags only if `all`.

        `only` are the ids of images that may be removed; None = any.
        """
        return await self._references.prune(wanted, all=all, only=only)

    async def tag(self, source: str, target: str) -> None:
        """Give an image one more name. Raises ImageNotFound, InvalidArgument."""
        try:
            name = ImageReference.parse(target).tagged()
        except ValueError as error:
            raise InvalidArgument.of("target", target, str(error)) from None
        if name.digest:
            raise InvalidArgument.of("target", target, "a digest cannot be chosen: NAME[:TAG]")
        async with self._index.changing:
            image_id = self._index.catalogue.find(source).image.id
            index = self._index.catalogue.index
            record = replace(index.images[image_id], tags=frozenset({str(name)}))
            with as_api_errors():
                await self._index.change(index.with_image(image_id, record, {}))

    def inspect(self, reference: str) -> InspectImageResponse:
        """The details of an image. Raises ImageNotFound, Internal (its configuration is damaged)."""
        image = self._index.catalogue.find(reference).image
        answer = InspectImageResponse(
            image=self._index.catalogue.describe(image.id),
            configuration=self._index.configuration(image.id),
            task_ids=self._references.users_of(image.id),
            layer_directories=[str(self.layers_directory / name) for name in image.layers],
        )
        index = self._index.catalogue.index
        answer.layer_bytes.extend(index.layers[chain_id].size for chain_id in index.images[image.id].layers)
        used = self._index.last_used(image.id)
        answer.last_used_at.FromMilliseconds(int(used * 1000))
        return answer

    async def save(self, references: Sequence[str]) -> AsyncIterator[bytes]:
        """A tar with these images. Raises ImageNotFound, InvalidArgument (none), FailedPrecondition."""
        if not references:
            raise InvalidArgument("references are missing: which images?")
        images = self._saved(references)
        self._saving.check(images)
        chain = [chain_id for image in images for chain_id in self._index.catalogue.index.images[image.id].layers]
        with self._layers.pinned(chain), as_api_errors():
            async for part in saving.parts(lambda write: self._saving.archive(images, write), self._threads):
                yield part

    async def push(self, reference: str, auth: str = "", report: Report = ignore) -> str:
        """Push an image to the registry in its name; its digest there.

        Raises ImageNotFound, FailedPrecondition, InvalidArgument, PullRefused, RegistryUnavailable, ResourceExhausted.
        """
        found = self._index.catalogue.find(reference)
        if found.name is None or not found.name.tag:
            raise InvalidArgument.of("reference", reference, "NAME[:TAG] is needed: what it is to be called there")
        name = replace(found.name, digest="")
        (image,) = self._saved([str(name)])
        with self._layers.pinned(self._index.catalogue.index.images[image.id].layers), as_api_errors():
            index = self._index.catalogue.index
            known = await self._in_thread(push.origins, index, self._index.manifest, image)
            pushed = await self._pusher.push(image, name, auth, known, report)
            await self._remember(image.id, name, pushed)
        return pushed.digest

    async def _remember(self, image_id: str, name: ImageReference, pushed: Pushed) -> None:
        """Record the digest that an image has at the registry it was pushed to."""
        async with self._index.changing:
            index = self._index.catalogue.index
            record = index.images.get(image_id)
            if record is None:
                return
            known = replace(record, digests=frozenset({f"{name.name}@{pushed.digest}"}), pulled=True)
            if record.pulled and record.manifest:
                await self._index.change(index.with_image(image_id, known, {}))
                return
            # With the manifest, the next push knows the layers' digests without recreating them.
            known = replace(known, manifest=pushed.digest)
            image = FoundImage(
                self._index.configuration(image_id),
                self._index.configs[image_id],
                (),
                digests=(pushed.digest,),
                manifest=pushed.manifest,
            )
            await self._index.change(index.with_image(image_id, known, {}), image)

    async def check(self, registry: str, auth: str) -> None:
        """Whether a registry takes these credentials. Raises PullRefused, InvalidArgument, RegistryUnavailable."""
        with as_api_errors():
            await self._registries.check(registry, auth)

    def _saved(self, references: Sequence[str]) -> list[SavedImage]:
        """The images to write; each once, with all the names that were requested."""
        names: dict[str, list[ImageReference]] = {}
        for reference in references:
            found = self._index.catalogue.find(reference)
            known = names.setdefault(found.image.id, [])
            if found.name is not None and found.name.tag:
                known.append(replace(found.name, digest=""))
        index = self._index.catalogue.index
        return [
            SavedImage(
                image_id,
                self._index.configuration(image_id),
                tuple(dict.fromkeys(called)),
                tuple(index.layers[chain_id] for chain_id in index.images[image_id].layers),
            )
            for image_id, called in names.items()
        ]

    async def _load(self, file: BinaryIO) -> list[Image]:
        archive = file
        try:
            archive = await self._in_thread(make_plain, file, self._layers.incoming)
            found = await self._in_thread(lambda: archives.read(TarContents(archive), self._platform))
            loaded = []
            for image in found:
                described = await self._store(image)
                # Report only the names in the archive, not others that the image has here.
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
            archive = await self._in_thread(make_plain, file, self._layers.incoming)
            return await self._store(await self._in_thread(wanted.image, archive))
        finally:
            archive.close()
            file.close()

    async def _commit(self, wanted: Commit, file: BinaryIO) -> Image:
        try:
            return await self._store(await self._in_thread(wanted.image, file))
        finally:
            file.close()

    async def _pulled(self, image: FoundImage) -> str:
        await self._store(image, pulled=True)
        return image.id

    async def _store(self, image: FoundImage, *, pulled: bool = False) -> Image:
        record = ImageRecord(
            pulled=pulled,
            used=time.time(),
            tags=frozenset(str(name) for name in image.names if not name.digest),
            digests=frozenset(f"{name.name}@{digest}" for name in image.names for digest in image.digests),
            manifest=image.digests[-1] if image.manifest else "",
            index=image.digests[0] if image.index else "",
        )
        async with self._layers.provided(image) as layers, self._index.changing:
            record = replace(record, layers=tuple(layers))
            self._index.configs[image.id] = image.config
            await self._index.change(self._index.catalogue.index.with_image(image.id, record, layers), image)
        self._index.schedule_sync()
        return self._index.catalogue.describe(image.id)

    async def _in_thread(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._threads, lambda: function(*args, **kwargs))


def _name(reference: str) -> ImageReference:
    """Parse a reference. Raises ImageNotFound."""
    try:
        return ImageReference.parse(reference).tagged()
    except ValueError as error:
        raise ImageNotFound(f"no such image: {reference} ({error})") from None
