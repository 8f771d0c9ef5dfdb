"""Chooses the source of an image that this node needs: its registry or other nodes."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from flota.rpc.errors import FlotaError
from flota.worker.images.catalogue import StoredImage, parse_name
from flota.worker.images.errors import (
    ImageNotFound,
    PullRefused,
    RegistryBlocked,
    RegistryUnavailable,
    RegistryUnreachable,
    as_api_errors,
)
from flota.worker.images.index_store import IndexStore
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.progress import Report, ignore
from flota.worker.images.pull import Puller
from flota.worker.images.registry.client import Registries
from flota.worker.images.resolving import resolve

if TYPE_CHECKING:
    from flota.worker.images.peer_transfer.fetching import OtherNodes

# Timeout in seconds for asking a registry for an image, when other nodes have one of that name.
REGISTRY_LIMIT = 4.0
# Seconds that another node has to report a new image to the leader.
_REPORT_DELAY = 1.0


class Sources:
    """Chooses between a registry and other nodes. pull_policy.py decides whether the local copy suffices."""

    def __init__(self, index: IndexStore, registries: Registries, puller: Puller, platform: MachinePlatform) -> None:
        self._index = index
        self._registries = registries
        self._puller = puller
        self._platform = platform

    @property
    def nodes(self) -> "OtherNodes | None":
        """The other nodes of the cluster, while this node is in one."""
        return self._puller.transfers.nodes

    @nodes.setter
    def nodes(self, nodes: "OtherNodes | None") -> None:
        self._puller.transfers.nodes = nodes

    async def fetch(self, reference: str, auth: str) -> StoredImage:
        """Get a task's image from other nodes or from its registry. Raises the errors of `pull`."""
        try:
            return await self._from_nodes_or_registry(reference, auth)
        except (RegistryUnavailable, PullRefused, ImageNotFound):
            if self.nodes is not None and parse_name(reference).digest:
                # A deploy right after a build can overtake the heartbeat that reports the built image.
                await asyncio.sleep(_REPORT_DELAY)
                if (copied := await self._from_nodes(reference, auth)) is not None:
                    return copied
            raise

    async def _from_nodes_or_registry(self, reference: str, auth: str) -> StoredImage:
        copied = await self._from_nodes(reference, auth)
        if copied is not None:
            return copied
        try:
            return await self.pull(reference, auth)
        except (RegistryUnavailable, PullRefused, ImageNotFound) as error:
            if isinstance(error, ImageNotFound) and not parse_name(reference).digest:
                # A missing tag is final. A missing digest may be copied from other nodes: it is unambiguous, and the
                # registry may just have deleted the untagged image.
                raise
            if isinstance(error, RegistryBlocked) or (isinstance(error, PullRefused) and not auth):
                # This refusal is not caused by expired credentials, so do not bypass it through other nodes.
                raise
            # Other nodes may have the same image as the registry.
            with suppress(FlotaError):
                if (copied := await self._from_nodes(reference, auth, registry_is_away=True)) is not None:
                    return copied
            if not isinstance(error, RegistryUnreachable):
                raise
            # In a cluster without a registry, images are loaded by hand, so report the image as missing.
            raise ImageNotFound(f"no such image: {reference} (on this node, and {error})") from None

    async def pull(
        self, reference: str, auth: str = "", report: Report = ignore, platform: MachinePlatform | None = None
    ) -> StoredImage:
        """Pull an image from its registry. A digest that this node already has is not pulled again.

        `auth` is Docker's X-Registry-Auth, `report` receives progress, and `platform` defaults to this node's. Raises
        ImageNotFound, BadImage, InvalidArgument, PullRefused, RegistryBlocked, RegistryUnavailable, ResourceExhausted.
        """
        name = parse_name(reference)
        if name.digest and platform is None:
            with suppress(ImageNotFound):
                return self._index.catalogue.find(str(name)).image
        with as_api_errors():
            image_id = await self._puller.pull(name, auth, report, platform or self._platform)
        return self._index.catalogue.find(image_id).image

    async def _from_nodes(self, reference: str, auth: str, *, registry_is_away: bool = False) -> StoredImage | None:
        """Copy an image from other nodes. Returns None if no node has it, or if it should come from its registry.

        Raises NodesUnavailable, Unavailable, ResourceExhausted.
        """
        name = parse_name(reference)
        nodes = self.nodes
        there = await nodes.find(name.digest or str(name), or_pulled=registry_is_away) if nodes is not None else None
        if there is None or not there.holders or nodes is None:
            return None
        if name.digest not in ("", there.id) and not registry_is_away:
            # The digest is a registry's manifest digest, not an image ID.
            return None
        if not name.digest and not registry_is_away:
            with suppress(FlotaError, TimeoutError):
                async with asyncio.timeout(REGISTRY_LIMIT):
                    await resolve(self._registries, name, auth)
                    return None
        with as_api_errors():
            image_id = await self._puller.copy(name, there.id, nodes, ignore, or_pulled=registry_is_away)
        return self._index.catalogue.find(image_id).image
