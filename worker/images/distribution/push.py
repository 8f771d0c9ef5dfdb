"""Pushes an image to the registry that its name refers to.

    layers (concurrently): present or mounted, else recreated, compressed and sent ──► configuration ──► manifest

Only unpacked layers are stored, so a layer's registry digest is known only from the manifests of images that were
pulled or pushed (`Origin`). Such a layer is not recreated if the registry has it. If the registry has all layers, the
image's original manifest is pushed, and the image keeps its digest.
"""

import asyncio
import hashlib
import json
import secrets
import shutil
import threading
import zlib
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flota.base.background import to_the_end
from flota.specs.docker_api import go_json
from flota.specs.images.image_references import ImageReference
from flota.worker.images.archives.archives import digest_of
from flota.worker.images.archives.saving import CONFIG, MANIFEST, Images, SavedImage
from flota.worker.images.index.index import Index, LayerRecord
from flota.worker.images.progress import Progress, Report, Transfer
from flota.worker.images.registry.client import Registries

if TYPE_CHECKING:
    from flota.worker.images.registry.pushing import Destination

# Layers recreated and sent at the same time.
_AT_ONCE = 3
# Limit of repositories from which layers may be mounted. Each one adds a scope to every token request.
_MAX_SOURCES = 5
# The gzip level (every engine reads gzip). Level 6 takes twice as long and saves only 4 %.
_LEVEL = 4
_GZIP = 31
# Docker's media types of layers → OCI's.
_KINDS = {
    "application/vnd.docker.image.rootfs.diff.tar.gzip": "application/vnd.oci.image.layer.v1.tar+gzip",
    "application/vnd.docker.image.rootfs.diff.tar": "application/vnd.oci.image.layer.v1.tar",
}
_LAYER = "application/vnd.oci.image.layer.v1.tar+gzip"


@dataclass(frozen=True)
class Origin:
    """An image that a registry has. `repositories` are HOST/PATH, and `diff_ids` are its layers, lowest first."""

    id: str
    manifest: bytes
    diff_ids: tuple[str, ...]
    repositories: frozenset[str]


@dataclass(frozen=True)
class _Stored:
    """A layer as registries store it."""

    digest: str
    size: int
    kind: str
    # The repositories that have this layer, as paths in the target registry.
    paths: frozenset[str] = frozenset()

    @property
    def descriptor(self) -> dict[str, Any]:
        return {"mediaType": self.kind, "digest": self.digest, "size": self.size}


@dataclass(frozen=True)
class Pushed:
    """The manifest that was pushed."""

    digest: str
    manifest: bytes


class _GivenUp(Exception):
    """The push was cancelled."""


class Pusher:
    """Pushes images. Temporary files are kept in `incoming`, and blocking work runs in `threads`."""

    def __init__(self, registries: Registries, images: Images, incoming: Path, threads: Executor) -> None:
        self._registries = registries
        self._images = images
        self._incoming = incoming
        self._threads = threads

    async def push(
        self, image: SavedImage, name: ImageReference, auth: str, origins: Sequence[Origin], report: Report
    ) -> Pushed:
        """Raises FailedPrecondition, InvalidArgument (auth), PullRefused, RegistryUnavailable, Unavailable, OSError."""
        await asyncio.to_thread(self._images.check, [image])
        known = stored_layers(image, name.host, origins)
        sources = sorted({path for found in known.values() for one in found for path in one.paths} - {name.path})
        place = self._incoming / f"push-{secrets.token_hex(6)}"
        try:
            await to_the_end(asyncio.to_thread(place.mkdir, 0o700))
            async with self._registries.destination(name, auth, sources[:_MAX_SOURCES]) as destination:
                report(Progress(f"Pushing to {name.familiar_name}"))
                push = _Push(self._images, self._threads, destination, place, report)
                stored = await push.layers(image.layers, known, sources[:_MAX_SOURCES])
                await push.configuration(image)
                kind, manifest = _manifest(image, stored, origins)
                await destination.manifest(name.tag, kind, manifest)
        finally:
            await to_the_end(asyncio.to_thread(lambda: shutil.rmtree(place, ignore_errors=True)))
        pushed = Pushed(digest_of(manifest), manifest)
        report(Progress(f"{name.tag}: digest: {pushed.digest}"))
        return pushed


class _Push:
    """A push in progress."""

    def __init__(
        self, images: Images, threads: Executor, destination: Destination, place: Path, report: Report
    ) -> None:
        self._images = images
        self._threads = threads
        self._destination = destination
        self._place = place
        self._transfer = Transfer("Pushing", report)
        self._gone = threading.Event()

    async def layers(
        self, layers: Collection[LayerRecord], known: dict[str, list[_Stored]], sources: Collection[str]
    ) -> list[_Stored]:
        """Upload the layers that the registry lacks, and return the descriptors of all layers."""
        places = asyncio.Semaphore(_AT_ONCE)

        async def one(layer: LayerRecord) -> _Stored:
            async with places:
                return await self._layer(layer, known.get(layer.diff_id, []), sources)

        try:
            async with asyncio.TaskGroup() as group:
                # An image may have a layer twice.
                tasks = {layer.diff_id: layer for layer in layers}
                working = {diff_id: group.create_task(one(layer)) for diff_id, layer in tasks.items()}
        except BaseExceptionGroup as errors:
            # The first error is the cause; the other tasks were cancelled.
            raise errors.exceptions[0] from None
        return [working[layer.diff_id].result() for layer in layers]

    async def configuration(self, image: SavedImage) -> None:
        """Upload the configuration if the registry lacks it."""
        if not await self._destination.has(image.id):
            blob = _blob(image.id, len(image.configuration), image.configuration)
            await self._destination.send(blob, lambda size, words: None)

    async def _layer(self, layer: LayerRecord, known: Sequence[_Stored], sources: Collection[str]) -> _Stored:
        say = partial(self._transfer.say, layer.diff_id)
        for one in known:
            if await self._destination.has(one.digest):
                say("Layer already exists")
                return one
            for path in one.paths & set(sources):
                if await self._destination.mount(one.digest, path):
                    say(f"Mounted from {path}")
                    return one
        say("Preparing")
        made = await self._packed(layer)
        file = self._place / layer.directory
        if await self._destination.has(made.digest):
            say("Layer already exists")
        else:
            self._transfer.sizes[layer.diff_id] = made.size
            await self._destination.send(
                _blob(made.digest, made.size, file), partial(self._transfer.note, layer.diff_id)
            )
            say("Pushed")
        await asyncio.to_thread(file.unlink)
        return made

    async def _packed(self, layer: LayerRecord) -> _Stored:
        """Recreate and compress a layer into a file with the name of its directory."""
        work = asyncio.get_running_loop().run_in_executor(self._threads, self._pack, layer)
        try:
            return await asyncio.shield(work)
        except asyncio.CancelledError:
            self._gone.set()
            await to_the_end(asyncio.gather(work, return_exceptions=True))
            raise

    def _pack(self, layer: LayerRecord) -> _Stored:
        """Compress a layer reproducibly on this machine, so that a layer which the registry has is not sent again."""
        digest, packing = hashlib.sha256(), zlib.compressobj(_LEVEL, zlib.DEFLATED, _GZIP)
        size = 0
        with (self._place / layer.directory).open("wb") as file:

            def put(data: bytes) -> None:
                nonlocal size
                digest.update(data)
                size += len(data)
                file.write(data)

            def write(data: bytes) -> None:
                if self._gone.is_set():
                    raise _GivenUp
                put(packing.compress(data))

            self._images.layer(layer, write)
            put(packing.flush())
        return _Stored(f"sha256:{digest.hexdigest()}", size, _LAYER)


def origins(index: Index, manifest: Callable[[str], bytes], image: SavedImage) -> list[Origin]:
    """Return the registry images that share layers with `image`. `manifest` reads a stored manifest. Blocks."""
    wanted = {layer.diff_id for layer in image.layers}
    found = []
    for image_id, record in index.images.items():
        diff_ids = tuple(index.layers[chain_id].diff_id for chain_id in record.layers)
        # The manifest of a loaded archive is ignored: its layer digests are unverified.
        if record.pulled and record.manifest and wanted.intersection(diff_ids):
            repositories = frozenset(one.partition("@")[0] for one in record.digests)
            if data := manifest(record.manifest):
                found.append(Origin(image_id, data, diff_ids, repositories))
    return found


def stored_layers(image: SavedImage, host: str, origins: Sequence[Origin]) -> dict[str, list[_Stored]]:
    """Return the known registry descriptors of an image's layers by diff ID, those from its own manifest first."""
    wanted = {layer.diff_id for layer in image.layers}
    found: dict[str, dict[str, _Stored]] = {}
    for origin in sorted(origins, key=lambda one: one.id != image.id):
        paths = frozenset(path for at, _, path in (one.partition("/") for one in origin.repositories) if at == host)
        described = go_json.read_json(origin.manifest, go_json.MANIFEST).get("layers", [])
        if len(described) != len(origin.diff_ids):
            continue
        for diff_id, one in zip(origin.diff_ids, described, strict=True):
            if diff_id in wanted and one.get("size") and one.get("mediaType"):
                kind = _KINDS.get(one["mediaType"], one["mediaType"])
                before = found.setdefault(diff_id, {}).get(one["digest"])
                paths_of_it = paths | (before.paths if before is not None else frozenset())
                found[diff_id][one["digest"]] = _Stored(one["digest"], one["size"], kind, paths_of_it)
    return {diff_id: list(several.values()) for diff_id, several in found.items()}


def _manifest(image: SavedImage, stored: Sequence[_Stored], origins: Sequence[Origin]) -> tuple[str, bytes]:
    """Return the media type and manifest to push. Uses the original manifest if the registry has its layers."""
    for origin in origins:
        document = go_json.read_json(origin.manifest, go_json.MANIFEST)
        digests = [one["digest"] for one in document.get("layers", [])]
        if origin.id == image.id and digests == [one.digest for one in stored]:
            return document.get("mediaType") or MANIFEST, origin.manifest
    config = {"mediaType": CONFIG, "digest": image.id, "size": len(image.configuration)}
    document = {
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": config,
        "layers": [one.descriptor for one in stored],
    }
    return MANIFEST, json.dumps(document).encode()


def _blob(digest: str, size: int, content: Path | bytes) -> Any:
    from flota.worker.images.registry.pushing import Blob

    if isinstance(content, bytes):
        return Blob(digest, size, lambda: BytesIO(content))
    return Blob(digest, size, lambda: content.open("rb"))
