"""Decides whether a name refers to this node's copy of an image or to the registry's current image.

As in Swarm, a task whose image has no digest queries the registry, and uses this node's copy only if that fails. A name
that was assigned locally (by build, load or tag) pins a service to that image, with a warning if the registry has a
different one.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Protocol
from weakref import WeakValueDictionary

import structlog

from flota.rpc.errors import FlotaError, ResourceExhausted
from flota.specs.images.image_ownership import BUILT_FOR
from flota.specs.images.image_references import ImageReference
from flota.specs.images.registry_logins import HUB
from flota.specs.messages.command_lines import shell_words
from flota.v1.local_pb2 import ResolveImageResponse
from flota.worker.images.archives.saving import CONFIG
from flota.worker.images.distribution.reachability import Reachability
from flota.worker.images.distribution.resolving import current_digest, current_id, resolve, resolved
from flota.worker.images.distribution.sources import REGISTRY_LIMIT, Sources
from flota.worker.images.errors import ImageNotFound, RateLimited, RegistryUnreachable, as_api_errors
from flota.worker.images.index.catalogue import StoredImage, parse_name
from flota.worker.images.index.index_store import IndexStore
from flota.worker.images.peer_transfer.serving import unregistered_tags
from flota.worker.images.platforms import MachinePlatform
from flota.worker.images.registry.client import Registries

_log = structlog.get_logger("images")
# Seconds that a task waits for its image's registry.
_REFRESH_LIMIT = 10.0
# An unreachable registry is skipped for _SHORTEST_PAUSE + _PAUSE_FACTOR * (duration of the failed attempt) seconds.
# _MAX_PAUSE caps that time.
_SHORTEST_PAUSE, _PAUSE_FACTOR, _MAX_PAUSE = 1.0, 10, 60.0

type Credentials = Callable[[], Awaitable[str]]


async def no_credentials() -> str:
    """Return empty credentials, for an anonymous pull."""
    return ""


# Size of the cache of resolved tags.
_MAX_RESOLVED = 1000


class Space(Protocol):
    """Frees space on the disk that holds the images; see ImageStore."""

    async def free_up_space(self) -> None: ...

    async def free_space(self, retries: int) -> bool: ...


@dataclass
class _Refresh:
    """The state of a name's refreshes. A refresh serves only the tasks that were already waiting when it began."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    begun: int = 0
    finished: int = 0
    warning: str = ""


class PullPolicy:
    """Resolves image names, and decides when to pull an image instead of using the local copy."""

    def __init__(
        self, index: IndexStore, registries: Registries, sources: Sources, platform: MachinePlatform, space: Space
    ) -> None:
        self._index = index
        self._registries = registries
        self._sources = sources
        self._platform = platform
        self._space = space
        self._reachability = Reachability(registries.takes_connections)
        self._refreshes: WeakValueDictionary[tuple[str, str], _Refresh] = WeakValueDictionary()
        # The last resolution of each tag, oldest first.
        self._resolved: dict[ImageReference, ResolveImageResponse] = {}
        # (host, timeout) → until when an unreachable registry is skipped, and why. The timeout is part of the key
        # because a lookup of a locally assigned name can fail while a mirror serves the other names.
        self._unreachable: dict[tuple[str, float], tuple[float, str]] = {}

    async def stop(self) -> None:
        """Cancel background work."""
        await self._reachability.stop()

    async def provide(self, reference: str, credentials: Credentials, service_id: str = "") -> StoredImage:
        """Return this node's copy of an image, or else fetch it from another node or the registry.

        `credentials` (Docker's X-Registry-Auth) is called only if a registry may be used. Raises the errors of `pull`.
        """
        if (found := await self._local(reference, service_id)) is not None:
            if reference.startswith("sha256:") or self._runs(found):
                return found
            # The stored image is for another platform. If the registry has no matching image, it may still run under
            # emulation.
            with suppress(FlotaError):
                return await self._sources.pull(reference, await credentials())
            return found
        return await self.fetch(reference, await credentials(), service_id)

    async def _local(self, reference: str, service_id: str) -> StoredImage | None:
        """Return this node's copy of an image, if it has one that the service may use."""
        with suppress(ImageNotFound):
            match = self._index.catalogue.find(reference)
            if await self._sources.may_use(match, service_id):
                return match.image
        return None

    async def refresh(self, reference: str, credentials: Credentials) -> str:
        """Update this node's copy of a tag, if it has one, from the registry. Returns a warning if that fails."""
        try:
            name = self._index.catalogue.find(reference).name
        except ImageNotFound:
            return ""
        if name is None or name.digest:
            return ""
        limit = REGISTRY_LIMIT if self._own(name) else _REFRESH_LIMIT
        auth = "" if await self._why_unreachable(name, limit) else await credentials()
        last = self._refreshes.setdefault((str(name), auth), _Refresh())
        wanted = last.begun + 1
        async with last.turn:
            if last.finished < wanted:
                last.begun += 1
                last.warning = await self._refresh(name, auth, limit)
                last.finished = last.begun
            return last.warning

    async def resolve(self, reference: str, auth: str = "") -> ResolveImageResponse:
        """Pin a name so that all nodes run the same image: to the registry's digest, or to the ID of a node-only image.

        Raises ImageNotFound, BadImage, InvalidArgument, PullRefused, RegistryUnavailable, ResourceExhausted.
        """
        name = parse_name(reference)
        if name.digest and (held := await self._resolve_id(name)) is not None:
            return held
        if self._sources.nodes is not None and not name.digest:
            nodes = self._sources.nodes
            # Without an answer, a deploy would drop the ID from an unchanged service, and so replace its tasks.
            holders = await (nodes.find_after_reconnect(str(name)) if self._own(name) else nodes.find(str(name)))
            mine = self._own(name)
            if mine and (holders is None or holders.several_platforms):
                raise ImageNotFound(f"{reference} was built or loaded by hand: each node has its own")
            if mine and not self._is_copy(mine):
                answer = await self._described(name, mine)
                answer.warning = await self._shadowing_warning(name, mine, auth)
                return answer
            if holders is not None and holders.id and not holders.several_platforms:
                try:
                    return await self._ask(name, REGISTRY_LIMIT, lambda: self._resolve_there(name, auth))
                except FlotaError as error:
                    return ResolveImageResponse(
                        digest=holders.id,
                        media_type=CONFIG,
                        platforms=[holders.platform],
                        warning=_uncertainty_warning(name, error),
                        named_at=holders.named_at,
                        built_for=holders.built_for,
                    )
        with as_api_errors():
            return await self._resolve_there(name, auth)

    async def resolve_held(self, reference: str) -> ResolveImageResponse:
        """Pin a name to the ID of the image that a node has, and ask no registry. Raises ImageNotFound."""
        name, nodes = parse_name(reference), self._sources.nodes
        holders = await nodes.find(str(name), or_pulled=True) if nodes is not None else None
        if holders is not None and holders.several_platforms:
            return ResolveImageResponse()
        with suppress(ImageNotFound):
            mine = self._index.catalogue.find(str(name)).image.id
            if not self._is_copy(mine) or holders is None or not holders.id:
                return await self._described(name, mine)
        if holders is None or not holders.id:
            raise ImageNotFound(f"no node has the image {reference}")
        return ResolveImageResponse(
            digest=holders.id,
            media_type=CONFIG,
            platforms=[holders.platform],
            named_at=holders.named_at,
            built_for=holders.built_for,
        )

    async def _described(self, name: ImageReference, image_id: str) -> ResolveImageResponse:
        answer = resolved(image_id, await self._index.configuration(image_id))
        answer.named_at.FromMicroseconds(int(self._named_at(name, image_id) * 1e6))
        answer.built_for = self._index.catalogue.describe(image_id).labels.get(BUILT_FOR, "")
        return answer

    async def _resolve_id(self, name: ImageReference) -> ResolveImageResponse | None:
        """Describe NAME@ID if a node has the image with this id, and return None otherwise."""
        nodes = self._sources.nodes
        held = await nodes.find(name.digest) if nodes is not None else None
        if nodes is None or held is None or held.id != name.digest:
            return None
        by_tag = await nodes.find(str(replace(name, digest="").tagged()))
        named_at = by_tag.named_at if by_tag is not None and by_tag.id == held.id else held.named_at
        return ResolveImageResponse(
            digest=held.id, media_type=CONFIG, platforms=[held.platform], named_at=named_at, built_for=held.built_for
        )

    def _named_at(self, name: ImageReference, image_id: str) -> float:
        """Return when this node's image got the name. Release 0.2.0 recorded only the times of build and creation."""
        catalogue = self._index.catalogue
        record = catalogue.index.images[image_id]
        return record.named.get(str(name)) or record.built or catalogue.describe(image_id).created_at.seconds

    async def _resolve_there(self, name: ImageReference, auth: str) -> ResolveImageResponse:
        # Some tags are polled repeatedly, so check the digest with HEAD, which does not count against rate limits.
        known = self._resolved.pop(name, None)
        if known is None or known.digest != await current_digest(self._registries, name, auth, is_lookup=True):
            known = await resolve(self._registries, name, auth)
        if not name.digest:
            self._resolved[name] = known
        if len(self._resolved) > _MAX_RESOLVED:
            del self._resolved[next(iter(self._resolved))]
        return known

    def may_take_tag(self, name: ImageReference, image: StoredImage) -> bool:
        """Whether `image`, copied from another node, may take the tag `name`.

        The tag must be unused, or else it must name another such copy and `image` must be able to run on this node.
        """
        try:
            return self._runs(image) and self._is_copy(self._index.catalogue.find(str(name)).image.id)
        except ImageNotFound:
            return True

    async def _refresh(self, name: ImageReference, auth: str, limit: float) -> str:
        by_hand = self._own(name)
        try:
            digest = await self._ask(name, limit, lambda: current_digest(self._registries, name, auth))
            if not self._is_current(name, digest):
                await self.fetch(str(name), auth)
        except FlotaError as error:
            if by_hand:
                await self._follow_nodes(name, by_hand, auth)
                # No warning: swarms without a registry normally load their images by hand.
                if isinstance(error, RegistryUnreachable) or not _uncertainty_warning(name, error):
                    return ""
            _log.warning("using this node's copy of an image", image=name.familiar, reason=str(error))
            return f"runs this node's copy of {name.familiar}: {error}"
        return ""

    async def _follow_nodes(self, name: ImageReference, image_id: str, auth: str) -> None:
        """Replace an image that was copied from a peer, if its tag now names a different image in the cluster."""
        if self._is_copy(image_id) and self._sources.nodes is not None:
            holders = await self._sources.nodes.find(str(name))
            if holders is not None and holders.holders and holders.id != image_id:
                try:
                    await self.fetch(str(name), auth)
                except FlotaError as error:
                    _log.warning("using this node's copy of an image", image=name.familiar, reason=str(error))

    async def _shadowing_warning(self, name: ImageReference, image_id: str, auth: str) -> str:
        """Return a warning if the registry has, or may have, a different image with this name."""
        try:
            theirs = await self._ask(
                name, REGISTRY_LIMIT, lambda: current_id(self._registries, name, auth, self._platform)
            )
        except FlotaError as error:
            return _uncertainty_warning(name, error)
        if theirs == image_id:
            return ""
        return (
            f"image {name.familiar} was built, loaded or tagged on this node, and registry {name.host} has another "
            "image of that name: the service runs this node's (for the registry's: "
            f"flota image pull {shell_words(name.familiar)})"
        )

    async def _ask[T](self, name: ImageReference, limit: float, question: Callable[[], Awaitable[T]]) -> T:
        """Run an optional registry query with a timeout. Raises RegistryUnreachable, and the errors of `question`."""
        if why := await self._why_unreachable(name, limit):
            raise RegistryUnreachable(why)
        now = asyncio.get_running_loop().time
        began = now()
        try:
            with as_api_errors(), suppress(TimeoutError):
                async with asyncio.timeout(limit):
                    return await question()
            why = f"registry {name.host} did not answer within {limit:g} s"
        except RegistryUnreachable as error:
            why = str(error)
        self._reachability.doubt(name)
        pause = min(_SHORTEST_PAUSE + _PAUSE_FACTOR * (now() - began), _MAX_PAUSE)
        raise RegistryUnreachable(self._pause(name, limit, pause, why))

    def _pause(self, name: ImageReference, limit: float, seconds: float, why: str) -> str:
        """Skip the registry for `seconds`, and return `why`."""
        now = asyncio.get_running_loop().time()
        self._unreachable = {key: one for key, one in self._unreachable.items() if one[0] > now}
        self._unreachable[name.host, limit] = now + seconds, why
        return why

    async def _why_unreachable(self, name: ImageReference, limit: float) -> str:
        until, why = self._unreachable.get((name.host, limit), (0.0, ""))
        if until > asyncio.get_running_loop().time():
            return why
        # Probe the connection only for locally assigned names. An image from the registry is worth the full timeout.
        if limit == REGISTRY_LIMIT and not await self._reachability.is_reachable(name):
            return self._pause(name, limit, _SHORTEST_PAUSE, f"registry {name.host} cannot be reached")
        return ""

    async def fetch(self, reference: str, auth: str, service_id: str = "") -> StoredImage:
        """Get an image from another node or the registry, and free space if the disk is full. Raises like `pull`."""
        await self._space.free_up_space()
        retries = 0
        while True:
            try:
                return await self._sources.fetch(reference, auth, service_id)
            except ResourceExhausted:
                if not await self._space.free_space(retries):
                    raise
            retries += 1

    def _is_current(self, name: ImageReference, digest: str) -> bool:
        """Whether this node's image of that name is the one with the registry's digest."""
        images = self._index.catalogue.index.images.values()
        return any(str(name) in one.tags and f"{name.name}@{digest}" in one.digests for one in images)

    def _own(self, name: ImageReference) -> str:
        """Return the ID of the image to which this name was assigned locally (not by a pull); empty if none."""
        images = self._index.catalogue.index.images
        return next((one for one, record in images.items() if str(name) in unregistered_tags(one, record)), "")

    def _is_copy(self, image_id: str) -> bool:
        record = self._index.catalogue.index.images.get(image_id)
        return record is not None and record.is_copy(image_id)

    def _runs(self, image: StoredImage) -> bool:
        return self._platform.runs(image.config.os, image.config.architecture)


def _uncertainty_warning(name: ImageReference, error: FlotaError) -> str:
    """Return a warning if the error leaves open whether the registry has an image with this name."""
    # A name without a registry resolves to Docker Hub, which reports a missing repository as access denied.
    if isinstance(error, ImageNotFound) or (name.host == HUB and not isinstance(error, RateLimited)):
        return ""
    return (
        f"the service runs the image {name.familiar} that was built, loaded or tagged on a node; its registry may have "
        f"another one ({error})"
    )
