"""Resolves tags to digests before a transaction begins, so that all nodes run the same image whenever they pull it."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from flota.manager.operations.images.registries import is_allowed
from flota.manager.operations.images.registry_logins import stored_login
from flota.manager.store import Transaction
from flota.rpc.errors import FlotaError, NotFound, PermissionDenied, Unavailable
from flota.specs.images.image_references import ImageReference
from flota.v1.local_pb2 import GetSignaturesResponse, ResolveImageResponse
from flota.v1.specs_pb2 import ServiceSpec

# Seconds for one lookup.
_TIMEOUT = 10.0
_MAX_CONCURRENT = 4


class Registry(Protocol):
    """Asks the registry of an image. Both calls raise FlotaError."""

    async def resolve(self, reference: str, registry_auth: str) -> ResolveImageResponse: ...

    async def resolve_held(self, reference: str) -> ResolveImageResponse: ...

    async def signatures(self, reference: str, registry_auth: str) -> GetSignaturesResponse: ...


async def resolve(registry: Registry, image: str, login: str, of_service: str = "") -> ResolveImageResponse:
    """Return the digest and platforms of an image. Raises FlotaError, including on a timeout.

    The caller's `login` is tried before that of the service. The node repeats a refused request without a login.
    """
    try:
        async with asyncio.timeout(_TIMEOUT):
            if login and of_service not in ("", login):
                # Unavailable may be the rate limit of that login, or of anonymous requests.
                with suppress(PermissionDenied, NotFound, Unavailable):
                    return await registry.resolve(image, login)
            return await registry.resolve(image, of_service or login)
    except TimeoutError:
        raise Unavailable(f"its registry did not answer within {_TIMEOUT:g} s") from None


async def pin_all(
    tx: Transaction, registry: Registry, specs: Sequence[ServiceSpec], fallback: Mapping[str, ServiceSpec]
) -> list[str]:
    """Pin each spec's image to its digest and platforms. Returns a warning for each unresolved image.

    `fallback` maps service names to the spec whose digest is kept if the registry does not answer. Registries that the
    cluster does not allow are not contacted.
    """
    wanted: dict[tuple[str, str, str], list[ServiceSpec]] = {}
    for spec in specs:
        image = spec.task.container.image
        if _has_only_tag(image) and is_allowed(tx, image):
            stored = tx.services.by_name(spec.annotations.name)
            login = spec.task.container.registry_auth
            of_service = stored_login(image, stored.spec if stored is not None else None)
            wanted.setdefault((image, login, of_service), []).append(spec)
    turns = asyncio.Semaphore(_MAX_CONCURRENT)

    async def pin(image: str, login: str, of_service: str) -> str:
        try:
            async with turns:
                found = await resolve(registry, image, login, of_service)
        except FlotaError as error:
            for spec in wanted[image, login, of_service]:
                if (before := fallback.get(spec.annotations.name)) is not None:
                    spec.task.container.image = before.task.container.image
                    if not spec.task.placement.platforms:
                        spec.task.placement.platforms.extend(before.task.placement.platforms)
            return (
                f"image {image} could not be accessed on a registry to record its digest: each node will access it "
                f"independently, possibly leading to different nodes running different versions of the image ({error})"
            )
        # An architecture may have several variants, which the scheduler does not distinguish.
        platforms = [one for index, one in enumerate(found.platforms) if one not in found.platforms[:index]]
        for spec in wanted[image, login, of_service]:
            spec.task.container.image = f"{ImageReference.parse(image).tagged().familiar}@{found.digest}"
            if not spec.task.placement.platforms:
                spec.task.placement.platforms.extend(platforms)
        return found.warning

    warnings = await asyncio.gather(*(pin(*lookup) for lookup in wanted))
    return list(dict.fromkeys(filter(None, warnings)))


def _has_only_tag(image: str) -> bool:
    try:
        return not ImageReference.parse(image).digest
    except ValueError:
        # Spec validation reports the invalid name later.
        return False
