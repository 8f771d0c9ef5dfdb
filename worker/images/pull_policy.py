"""Which image a name means: this node's own copy, or the one that the registry has now."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from flota.rpc.errors import FlotaError, ResourceExhausted
from flota.v1.image_references import ImageReference
from flota.v1.local_pb2 import (
    ResolveImageResponse,
)
from flota.worker.images.catalogue import StoredImage, parse_name
from flota.worker.images.errors import ImageNotFound, as_api_errors
from flota.worker.images.index_store import IndexStore
from flota.worker.images.nodes.serving import unregistered_tags
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.registry.client import Registries
from flota.worker.images.resolving import resolve, resolved
from flota.worker.images.saving import CONFIG
from flota.worker.images.sources import REGISTRY_LIMIT, Sources

Credentials = Callable[[], Awaitable[str]]


async def no_credentials() -> str:
    """For an anonymous pull."""
    return ""


class PullPolicy:
    """`free_space` removes what can be removed from a full disk, and says whether there was anything."""

    def __init__(
        self,
        index: IndexStore,
        registries: Registries,
        sources: Sources,
        platform: MachinePlatform,
        free_space: Callable[[], Awaitable[bool]],
    ) -> None:
        self._index = index
        self._registries = registries
        self._sources = sources
        self._platform = platform
        self._free_space = free_space

    async def provide(self, reference: str, credentials: Credentials) -> StoredImage:
        """The image for a task: this node's, or if it has none, another node's or the registry's.

        `credentials` (Docker's X-Registry-Auth) is only called if a registry may be asked. Raises what `pull` does.
        """
        with suppress(ImageNotFound):
            found = self._index.catalogue.find(reference).image
            if reference.startswith("sha256:") or self._platform.runs(found.config.os, found.config.architecture):
                return found
            # The stored image is for another platform. If the registry has no better one, it may still run, emulated.
            with suppress(FlotaError):
                return await self._sources.pull(reference, await credentials())
            return found
        auth = await credentials()
        try:
            return await self._sources.fetch(reference, auth)
        except ResourceExhausted:
            if not await self._free_space():
                raise
            return await self._sources.fetch(reference, auth)

    async def resolve(self, reference: str, auth: str = "") -> ResolveImageResponse:
        """Pin a name for a service, so that all nodes run the same image: to the registry's digest, or to the id of an
        image that only nodes have.

        Raises ImageNotFound, BadImage, InvalidArgument, PullRefused, RegistryUnavailable, ResourceExhausted.
        """
        name = parse_name(reference)
        if self._sources.nodes is not None and not name.digest:
            there = await self._sources.nodes.find(str(name))
            mine = self._own(name)
            if mine and (there is None or there.several_platforms):
                raise ImageNotFound(f"{reference} was built or loaded by hand: each node has its own")
            if mine:
                return resolved(mine, self._index.configuration(mine))
            if there is not None and there.id and not there.several_platforms:
                try:
                    async with asyncio.timeout(REGISTRY_LIMIT):
                        return await resolve(self._registries, name, auth)
                except (FlotaError, TimeoutError):
                    return ResolveImageResponse(digest=there.id, media_type=CONFIG, platforms=[there.platform])
        with as_api_errors():
            return await resolve(self._registries, name, auth)

    def _own(self, name: ImageReference) -> str:
        """The id of this node's image of that name, if the name did not come from a registry; else empty."""
        images = self._index.catalogue.index.images
        return next((one for one, record in images.items() if str(name) in unregistered_tags(one, record)), "")
