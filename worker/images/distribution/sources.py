"""Chooses the source of an image that this node needs: its registry or other nodes.

Other nodes stand in for a registry that fails, whatever it answers. They give a private image only to a service that
the leader grants it (manager/dispatcher/images/grants.py), or to a login that its repository accepts. A granted copy
stays restricted to that service: for everybody else, the node behaves as if it did not have the image.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from flota.rpc.errors import FlotaError, Unavailable
from flota.specs.images.image_references import ImageReference
from flota.v1.images_pb2 import GetImageHoldersResponse
from flota.worker.images.distribution.pull import Puller
from flota.worker.images.distribution.resolving import current_digest, manifests_of, resolve
from flota.worker.images.errors import (
    BadImage,
    ImageNotFound,
    PullRefused,
    RegistryBlocked,
    RegistryUnavailable,
    RegistryUnreachable,
    WrongPlatform,
    as_api_errors,
)
from flota.worker.images.index.catalogue import Match, StoredImage, parse_name
from flota.worker.images.index.index import Provenance
from flota.worker.images.index.index_store import IndexStore
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.progress import Report, ignore
from flota.worker.images.registry.client import Registries

if TYPE_CHECKING:
    from flota.worker.images.peer_transfer.fetching import OtherNodes

# Timeout in seconds for asking a registry for an image, when other nodes have one of that name.
REGISTRY_LIMIT = 4.0
# Seconds that another node has to report a new image to the leader.
_REPORT_DELAY = 1.0
_REGISTRY_ERRORS = RegistryUnavailable, PullRefused, ImageNotFound, BadImage


class Sources:
    """Chooses between a registry and other nodes. pull_policy.py decides whether the local copy suffices."""

    def __init__(self, index: IndexStore, registries: Registries, puller: Puller, platform: MachinePlatform) -> None:
        self._index = index
        self._registries = registries
        self._puller = puller
        self._platform = platform

    @property
    def nodes(self) -> OtherNodes | None:
        """The other nodes of the cluster, while this node is in one."""
        return self._puller.transfers.nodes

    @nodes.setter
    def nodes(self, nodes: OtherNodes | None) -> None:
        self._puller.transfers.nodes = nodes

    async def fetch(self, reference: str, auth: str, service_id: str = "") -> StoredImage:
        """Get a task's image from other nodes or from its registry. Raises the errors of `pull`."""
        name = parse_name(reference)
        holders = await self._find(name, service_id)
        if (copied := await self._copy_unregistered(name, auth, holders)) is not None:
            return copied
        if name.digest and self._is_offered(holders) and await self._registry_hangs(name, auth):
            with suppress(FlotaError):
                return await self._copy(name, holders, _provenance(holders, service_id))
        try:
            return await self.pull(reference, auth)
        except _REGISTRY_ERRORS as error:
            with suppress(FlotaError):
                if (copied := await self._copy_after(error, name, auth, service_id)) is not None:
                    return copied
            if self.nodes is not None and name.digest:
                # A deploy right after a build can overtake the heartbeat that reports the built image.
                await asyncio.sleep(_REPORT_DELAY)
                if (copied := await self._copy_unregistered(name, auth, await self._find(name))) is not None:
                    return copied
            if not isinstance(error, RegistryUnreachable):
                raise
            # In a cluster without a registry, images are loaded by hand, so report the image as missing.
            raise ImageNotFound(f"no such image: {reference} (on this node, and {error})") from None

    async def keep_for(self, service_id: str, reference: str, auth: str) -> None:
        """Get an image in case the service has to start here, if possible without a pull. Raises like `pull`."""
        name = parse_name(reference)
        holders = await self._find(name, service_id)
        if await self._copy_unregistered(name, auth, holders) is not None:
            return
        await self._registries.check_not_blocked(name)
        if not name.digest:
            holders = await self._find(name, service_id, or_pulled=True)
        if self._is_offered(holders):
            with suppress(FlotaError):
                await self._copy(name, holders, _provenance(holders, service_id))
                return
        with as_api_errors():
            await self._puller.pull(name, auth, ignore, self._platform, (service_id,))

    async def may_use(self, match: Match, service_id: str) -> bool:
        """Whether the service may use this node's image. The leader's consent is stored for restarts without it."""
        image_id = match.image.id
        services = self._index.catalogue.kept_for(image_id)
        if not services or service_id in services:
            return True
        # Ask with the full ID if no name has matched: a prefix may have named another image when the service ran it.
        holders = await self._find(match.name or parse_name(f"any@{image_id}"), service_id)
        if holders.access != holders.ACCESS_GRANTED:
            return False
        async with self._index.changing:
            index = self._index.catalogue.index
            if (record := index.images.get(image_id)) is None:
                return False
            provenance = record.provenance.merged(_provenance(holders, service_id))
            with as_api_errors():
                await self._index.change(index.with_record(image_id, replace(record, provenance=provenance)))
        return True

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
                image = self._index.catalogue.find(str(name)).image
                if not self._index.catalogue.kept_for(image.id):
                    return image
        with as_api_errors():
            image_id = await self._puller.pull(name, auth, report, platform or self._platform)
        return self._index.catalogue.find(image_id).image

    async def _find(
        self, name: ImageReference, service_id: str = "", *, or_pulled: bool = False
    ) -> GetImageHoldersResponse:
        """Ask the leader which nodes have the image. The response is empty without a leader."""
        if self.nodes is None:
            return GetImageHoldersResponse()
        holders = await self.nodes.find(name.digest or str(name), or_pulled=or_pulled, service_id=service_id)
        return holders or GetImageHoldersResponse()

    def _is_offered(self, holders: GetImageHoldersResponse) -> bool:
        """Whether other nodes have the image for this node's platform, and the registry need not consent."""
        is_allowed = holders.access in (holders.ACCESS_PUBLIC, holders.ACCESS_GRANTED)
        return (
            is_allowed
            and bool(holders.holders)
            and self._platform.runs(holders.platform.os, holders.platform.architecture)
        )

    async def _registry_hangs(self, name: ImageReference, auth: str) -> bool:
        """Whether the registry is slow to send the image's documents. A pull reuses those that arrive."""
        try:
            async with asyncio.timeout(REGISTRY_LIMIT), self._registries.repository(name, auth) as repository:
                await repository.configuration((await manifests_of(repository, name, self._platform))[-1].config)
        except (TimeoutError, FlotaError) as error:
            return isinstance(error, TimeoutError)
        return False

    async def _copy_unregistered(
        self, name: ImageReference, auth: str, holders: GetImageHoldersResponse
    ) -> StoredImage | None:
        """Copy an image that is named by its ID, or by a tag that no registry has. Raises like `_copy`."""
        if not holders.holders or holders.private_repositories or name.digest not in ("", holders.id):
            return None
        if not name.digest:
            with suppress(FlotaError, TimeoutError):
                async with asyncio.timeout(REGISTRY_LIMIT):
                    await resolve(self._registries, name, auth)
                    return None
        return await self._copy(name, holders, Provenance(), or_pulled=False)

    async def _copy_after(
        self, error: FlotaError, name: ImageReference, auth: str, service_id: str
    ) -> StoredImage | None:
        """Copy an image whose pull has failed with `error`, if that is allowed. Raises FlotaError."""
        needs_login = isinstance(error, PullRefused) and not auth
        if isinstance(error, RegistryBlocked | WrongPlatform):
            return None
        if not name.digest and (needs_login or isinstance(error, ImageNotFound | BadImage)):
            # Unlike a digest, the tag may by now name another image than the one that the service has run.
            return None
        holders = await self._find(name, service_id, or_pulled=True)
        if not holders.holders or (isinstance(error, BadImage) and not self._is_offered(holders)):
            return None
        if holders.access == holders.ACCESS_UNSPECIFIED and needs_login:
            return None
        if holders.access == holders.ACCESS_DENIED:
            if name.name not in holders.private_repositories or isinstance(error, PullRefused | RegistryUnreachable):
                return None
            # A registry that limits pulls still answers HEAD, but only for a login that it accepts.
            await current_digest(self._registries, name, auth)
        return await self._copy(name, holders, _provenance(holders, service_id))

    async def _copy(
        self, name: ImageReference, holders: GetImageHoldersResponse, provenance: Provenance, *, or_pulled: bool = True
    ) -> StoredImage:
        """Raises NodesUnavailable, Unavailable, ResourceExhausted."""
        if self.nodes is None:
            raise Unavailable("this node has left its swarm")
        with as_api_errors():
            await self._puller.copy(name, holders.id, self.nodes, ignore, or_pulled=or_pulled, provenance=provenance)
        return self._index.catalogue.find(holders.id).image


def _provenance(holders: GetImageHoldersResponse, service_id: str) -> Provenance:
    """The provenance of a copy of a registry's image from other nodes."""
    if holders.access == holders.ACCESS_GRANTED:
        return Provenance(with_login=True, kept_for=(service_id,))
    return Provenance(
        anonymous=holders.access == holders.ACCESS_PUBLIC, with_login=holders.access == holders.ACCESS_DENIED
    )
