"""Resolves a name at a registry to its digest and platforms, without fetching layers."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from flota.specs.docker_api.go_json import IMAGE_CONFIG, MANIFEST, read_json
from flota.specs.images.image_references import ImageReference
from flota.v1.local_pb2 import ResolveImageResponse
from flota.v1.types_pb2 import Platform
from flota.worker.images.archives.archives import DEEPEST, Manifest, choose, descriptor_digest, digest_of, is_open_index
from flota.worker.images.archives.saving import CONFIG
from flota.worker.images.errors import BadImage
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.registry.client import Registries

if TYPE_CHECKING:
    from flota.worker.images.registry.repository import Repository

_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
_INDEX = "application/vnd.oci.image.index.v1+json"
# The platform that builders give to attestations, which are not images.
_UNKNOWN = "unknown"
_MAX_INDEXES = 32

# An index entry, and the chain of indexes through which it was reached.
type _Entry = tuple[Mapping[str, Any], list[Manifest]]


async def resolve(registries: Registries, name: ImageReference, auth: str) -> ResolveImageResponse:
    """Ask the registry. Raises ImageNotFound, BadImage, InvalidArgument (auth), PullRefused, RegistryUnavailable."""
    async with registries.repository(name, auth, is_lookup=True) as repository:
        manifest = await _checked(repository, name)
        data = manifest.data
        if manifest.is_index:
            platforms = _platforms(one.get("platform") for one, _ in await _entries(repository, name, [manifest]))
        else:
            configuration = await repository.configuration(manifest.config)
            if digest_of(configuration) != manifest.config:
                raise BadImage(f"{name.familiar} is damaged: its configuration's digest is {digest_of(configuration)}")
            platforms = _platforms([_document(configuration, name)])
    kind = read_json(data, MANIFEST).get("mediaType") or (_INDEX if manifest.is_index else _MANIFEST)
    return ResolveImageResponse(digest=manifest.digest, media_type=kind, size_bytes=len(data), platforms=platforms)


async def current_digest(registries: Registries, name: ImageReference, auth: str, *, is_lookup: bool = False) -> str:
    """The digest that a tag has at the registry. Raises like `resolve`."""
    async with registries.repository(name, auth, is_lookup=is_lookup) as repository:
        return await repository.digest(name)


async def current_id(registries: Registries, name: ImageReference, auth: str, platform: MachinePlatform) -> str:
    """Return the ID of the registry's image for `platform`; empty if the tag has none. Raises like `resolve`."""
    async with registries.repository(name, auth, is_lookup=True) as repository:
        try:
            return (await manifests_of(repository, name, platform))[-1].config
        except BadImage:
            return ""


async def manifests_of(repository: Repository, name: ImageReference, platform: MachinePlatform) -> list[Manifest]:
    """The indexes that lead from a name to its image for `platform`, outermost first, and the image's manifest.

    Raises like `resolve`.
    """
    chain = [await _checked(repository, name)]
    while chain[-1].is_index:
        entries = await _entries(repository, name, chain)
        chosen = choose([entry for entry, _ in entries], platform, name.familiar)
        way = next(way for entry, way in entries if entry is chosen)
        chain = [*way, await _named(repository, name, chosen)]
    return chain


async def _entries(repository: Repository, name: ImageReference, chain: list[Manifest]) -> list[_Entry]:
    """Return the entries of the last index in `chain`. Nested indexes without a platform are expanded."""
    found: list[_Entry] = []
    waiting, opened = [chain], 0
    while waiting:
        way = waiting.pop(0)
        if len(way) > DEEPEST:
            raise BadImage(f"{name.familiar} has more than {DEEPEST} indexes within each other")
        for entry in way[-1].images():
            if not is_open_index(entry):
                found.append((entry, way))
            elif (opened := opened + 1) > _MAX_INDEXES:
                raise BadImage(f"{name.familiar} has more than {_MAX_INDEXES} indexes without a platform")
            else:
                waiting.append([*way, await _named(repository, name, entry)])
    return found


async def _named(repository: Repository, name: ImageReference, entry: Mapping[str, Any]) -> Manifest:
    return await _checked(repository, replace(name, digest=descriptor_digest(entry)))


async def _checked(repository: Repository, name: ImageReference) -> Manifest:
    # The digest alone identifies the image; a tag beside it has no effect.
    data = await repository.manifest(replace(name, tag="") if name.digest else name)
    digest = digest_of(data)
    if name.digest and digest != name.digest:
        raise BadImage(f"{name.familiar} is damaged: the registry's manifest has the digest {digest}")
    return Manifest(data, digest)


def resolved(image_id: str, configuration: bytes) -> ResolveImageResponse:
    """Return the equivalent of `resolve`'s result for a local image that no registry has."""
    platforms = _platforms([read_json(configuration, IMAGE_CONFIG)])
    return ResolveImageResponse(digest=image_id, media_type=CONFIG, size_bytes=len(configuration), platforms=platforms)


def _document(data: bytes, name: ImageReference) -> Any:
    try:
        return read_json(data, IMAGE_CONFIG)
    except ValueError:
        raise BadImage(f"{name.familiar} is damaged: its configuration is no JSON") from None


def _platforms(described: Iterable[Any]) -> list[Platform]:
    found = []
    for one in described:
        if isinstance(one, Mapping) and one.get("os") and one.get("os") != _UNKNOWN:
            found.append(Platform(os=str(one["os"]), architecture=str(one.get("architecture", ""))))
    return found
