"""Exports images from the store, to an archive or a registry."""

from collections.abc import AsyncIterator, Sequence
from concurrent.futures import Executor
from dataclasses import replace

from flota.rpc.errors import InvalidArgument
from flota.specs.images.image_references import ImageReference
from flota.worker.images.archives import saving
from flota.worker.images.archives.archives import FoundImage
from flota.worker.images.archives.saving import SavedImage
from flota.worker.images.blocking import in_thread
from flota.worker.images.distribution import push
from flota.worker.images.distribution.push import Pushed, Pusher
from flota.worker.images.errors import as_api_errors
from flota.worker.images.index.index_store import IndexStore
from flota.worker.images.layers.layers import Layers
from flota.worker.images.progress import Report, ignore
from flota.worker.images.registry.client import Registries


class Exporting:
    """Saves and pushes images. `images` recreates the tars of stored layers."""

    def __init__(
        self, index: IndexStore, layers: Layers, images: saving.Images, registries: Registries, threads: Executor
    ) -> None:
        self._index = index
        self._layers = layers
        self._saving = images
        self._threads = threads
        self._pusher = Pusher(registries, images, layers.incoming, threads)

    async def save(self, references: Sequence[str]) -> AsyncIterator[bytes]:
        """Stream a tar of these images. Raises ImageNotFound, InvalidArgument (no references), FailedPrecondition."""
        if not references:
            raise InvalidArgument("references are missing: which images?")
        images = await self._saved(references)
        await in_thread(self._threads, self._saving.check, images)
        catalogue = self._index.catalogue
        # An image may have been removed meanwhile.
        ids = [catalogue.find(image.id).image.id for image in images]
        chain = [chain_id for image_id in ids for chain_id in catalogue.index.images[image_id].layers]
        with self._layers.pinned(chain), as_api_errors():
            async for part in saving.parts(lambda write: self._saving.archive(images, write), self._threads):
                yield part

    async def push(self, reference: str, auth: str = "", report: Report = ignore) -> str:
        """Push an image to the registry that its name refers to, and return its manifest digest.

        Raises ImageNotFound, FailedPrecondition, InvalidArgument, PullRefused, RegistryUnavailable, ResourceExhausted.
        """
        found = self._index.catalogue.find(reference)
        if found.name is None or not found.name.tag:
            raise InvalidArgument.of("reference", reference, "NAME[:TAG] is needed: what it is to be called there")
        name = replace(found.name, digest="")
        (image,) = await self._saved([str(name)])
        with self._layers.pinned(self._index.catalogue.index.images[image.id].layers), as_api_errors():
            index = self._index.catalogue.index
            known = await in_thread(self._threads, push.origins, index, self._index.manifest, image)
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
            # Keep the manifest, so that the next push knows the layers' digests without recreating the layers.
            known = replace(known, manifest=pushed.digest)
            image = FoundImage(
                await self._index.configuration(image_id),
                self._index.configs[image_id],
                (),
                digests=(pushed.digest,),
                manifest=pushed.manifest,
            )
            await self._index.change(index.with_image(image_id, known, {}), image)

    async def _saved(self, references: Sequence[str]) -> list[SavedImage]:
        """Return the images to write, each once, with all of its requested names."""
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
                await self._index.configuration(image_id),
                tuple(dict.fromkeys(called)),
                tuple(index.layers[chain_id] for chain_id in index.images[image_id].layers),
            )
            for image_id, called in names.items()
        ]
