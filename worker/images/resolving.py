"""Resolves a name at a registry to its digest and platforms, without fetching layers."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from flota.v1.image_references import ImageReference
from flota.v1.local_pb2 import ResolveImageResponse
from flota.v1.types_pb2 import Platform
from flota.worker.images.archives import Manifest, choose, descriptor_digest, digest_of
from flota.worker.images.errors import BadImage
from flota.worker.images.json_documents import from_json
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.registry.client import Registries
from flota.worker.images.saving import CONFIG

_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
_INDEX = "application/vnd.oci.image.index.v1+json"
# The platform that builders give to attestations, which are not images.
_UNKNOWN = "unknown"


async def resolve(registries: Registries, name: ImageReference, auth: str) -> ResolveImageResponse:
    """Ask the registry. Raises ImageNotFound, BadImage, InvalidArgument (auth), PullRefused, RegistryUnavailable."""
    asked = replace(name, tag="") if name.digest else name
    async with registries.repository(name, auth) as repository:
        data = await repository.manifest(asked)
        manifest = Manifest(data, digest_of(data))
        if name.digest and manifest.digest != name.digest:
            raise BadImage(f"{name.familiar} is damaged: the digest of what the registry has is {manifest.digest}")
        if manifest.is_index:
            platforms = _platforms(one.get("platform") for one in manifest.images())
        else:
            configuration = await repository.configuration(manifest.config)
            if digest_of(configuration) != manifest.config:
                raise BadImage(f"{name.familiar} is damaged: its configuration's digest is {digest_of(configuration)}")
            platforms = _platforms([_document(configuration, name)])
    kind = from_json(data).get("mediaType") or (_INDEX if manifest.is_index else _MANIFEST)
    return ResolveImageResponse(digest=manifest.digest, media_type=kind, size_bytes=len(data), platforms=platforms)


async def current_digest(registries: Registries, name: ImageReference, auth: str) -> str:
    """The digest that a tag has at the registry. Raises like `resolve`."""
    async with registries.repository(name, auth) as repository:
        return await repository.digest(name)


async def current_id(registries: Registries, name: ImageReference, auth: str, platform: MachinePlatform) -> str:
    """The id of the registry's image for `platform`; empty if the tag has only others. Raises like `resolve`."""
    async with registries.repository(name, auth) as repository:
        data = await repository.manifest(name)
        manifest = Manifest(data, digest_of(data))
        try:
            if manifest.is_index:
                chosen = descriptor_digest(choose(manifest.images(), platform, name.familiar))
                manifest = Manifest(await repository.manifest(replace(name, tag="", digest=chosen)), chosen)
            return manifest.config
        except BadImage:
            return ""


def resolved(image_id: str, configuration: bytes) -> ResolveImageResponse:
    """The same for an image of this node that is in no registry."""
    platforms = _platforms([from_json(configuration)])
    return ResolveImageResponse(digest=image_id, media_type=CONFIG, size_bytes=len(configuration), platforms=platforms)


def _document(data: bytes, name: ImageReference) -> Any:
    try:
        return from_json(data)
    except ValueError:
        raise BadImage(f"{name.familiar} is damaged: its configuration is no JSON") from None


def _platforms(described: Iterable[Any]) -> list[Platform]:
    found = []
    for one in described:
        if isinstance(one, Mapping) and one.get("os") and one.get("os") != _UNKNOWN:
            found.append(Platform(os=str(one["os"]), architecture=str(one.get("architecture", ""))))
    return found
