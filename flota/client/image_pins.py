"""Resolves tags to digests before a service is created or changed, as Docker's client does (QueryRegistry).

All nodes then run the same image, whenever they pull it. The local worker queries the registry, or the leader's worker
for a remote client. An image that was built or loaded on a node resolves to its ID, by which other nodes fetch it. If
neither works, the tag is kept, with Docker's warning if the image is from a registry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from flota.client.errors import ClientError

if TYPE_CHECKING:
    from flota.client.session import Session
    from flota.v1.image_references import ImageReference
    from flota.v1.local_pb2 import ResolveImageRequest, ResolveImageResponse
    from flota.v1.objects_pb2 import Service
    from flota.v1.specs_pb2 import ImageVariant, ServiceSpec
    from flota.v1.types_pb2 import Platform

# Timeout in seconds for one registry request.
_LIMIT = 10.0
# Concurrent requests.
_AT_ONCE = 4
_KEEPS_VARIANTS = "keeps its images for several architectures (to replace them: flota stack deploy --build)"


class _Pinned(NamedTuple):
    """An image as resolved by its registry. An empty platform list means any platform."""

    image: str
    platforms: tuple[Platform, ...] = ()
    warning: str = ""
    # For a node-local image: when it was tagged, in Unix nanoseconds. 0 if unknown.
    named_at: int = 0
    # For a node-local image: the stack that it was built for, if any.
    built_for: str = ""
    # The per-architecture variants, if the image is taken from an existing service.
    variants: tuple[ImageVariant, ...] = ()


class _NotPinned(Exception):
    """The image could not be resolved. The message is a warning for the user."""


async def pin(session: Session, spec: ServiceSpec, stored: ServiceSpec | None = None) -> list[str]:
    """Add the digest to the service's image, and the image's platforms to its placement. Returns warnings.

    `stored` is the spec before an update. Its image is kept if it has the same name and `pin_all` would keep it.
    """
    current = _Pinned("") if stored is None else _of_service(stored)
    # Drop the platforms of the previous image.
    del spec.task.placement.platforms[:]
    try:
        found = await _pinned(session, spec.task.container.image, [spec.annotations.name])
    except _NotPinned as failure:
        return [str(failure)]
    is_same_name = current.image.partition("@")[0] == found.image.partition("@")[0]
    if _would_lose_variants(current, found):
        _set(spec, current)
        return [f"service {spec.annotations.name} {_KEEPS_VARIANTS}"]
    if is_same_name and (why := await _why_kept(session, spec, current.image, found, is_ambiguous=False)):
        _set(spec, current)
        return [f"service {spec.annotations.name} {why} (to run that one: --image {found.image})"]
    _set(spec, found)
    return [found.warning] if found.warning else []


def _set(spec: ServiceSpec, found: _Pinned) -> None:
    spec.task.container.image = found.image
    if not spec.task.placement.platforms:
        spec.task.placement.platforms.extend(found.platforms)
    variants = spec.task.container.image_variants
    variants.extend([one for one in found.variants if one not in variants])


def _of_service(stored: ServiceSpec) -> _Pinned:
    from flota.specs.services.task_images import variants_of

    task = stored.task
    return _Pinned(task.container.image, tuple(task.placement.platforms), variants=tuple(variants_of(task)))


def _would_lose_variants(current: _Pinned, found: _Pinned) -> bool:
    """Whether the image name now resolves to a single-architecture node-local image, but the service has variants."""
    from flota.specs.image_ownership import image_key

    is_of_nodes = bool(found.named_at) or "@" not in found.image
    is_same_name = image_key(current.image.partition("@")[0]) == image_key(found.image.partition("@")[0])
    return is_of_nodes and is_same_name and any(variant.image == current.image for variant in current.variants)


async def pin_all(
    session: Session,
    specs: Iterable[ServiceSpec],
    there: Mapping[str, Service],
    resolve_image: str,
    ambiguous: Collection[str],
    inherits_logins: bool = False,
) -> list[str]:
    """Pin the images of a stack's services, and return warnings.

    `there` has the existing services. `resolve_image` is always, changed or never. With `inherits_logins`, the image
    of a new service is resolved with the logins of the existing ones.

    If the Compose file still names the same image, a service keeps its digest in two cases: the name cannot be resolved
    now, or it resolves to an unsuitable node-local image. An image is unsuitable if it is older, belongs to another
    stack, or is one of several builds with an `ambiguous` name. Services that start using the name also get the kept
    digest.
    """
    from flota.specs.rules.images import same_registry
    from flota.stacks.translation.names import IMAGE

    wanted: dict[str, list[ServiceSpec]] = {}
    # By service name.
    running: dict[str, _Pinned] = {}
    for spec in specs:
        stored = there.get(spec.annotations.name)
        image = spec.task.container.image
        same = stored is not None and stored.spec.annotations.labels.get(IMAGE) == image
        if resolve_image == "always" or (resolve_image == "changed" and not same):
            wanted.setdefault(image, []).append(spec)
            if same and stored is not None:
                running[spec.annotations.name] = _of_service(stored.spec)
    turns = asyncio.Semaphore(_AT_ONCE)

    async def one(image: str) -> list[str]:
        known = (running[spec.annotations.name] for spec in wanted[image] if spec.annotations.name in running)
        fallback = next(known, _Pinned(image))
        async with turns:
            try:
                names = [spec.annotations.name for spec in wanted[image]]
                lenders = [name for name in names if name in there]
                if inherits_logins and not lenders:
                    lenders = [name for name in there if same_registry(image, there[name].spec.task.container.image)]
                found = await _pinned(session, image, lenders or names[:1])
            except _NotPinned as failure:
                for spec in wanted[image]:
                    _set(spec, running.get(spec.annotations.name, fallback))
                return [str(failure)]
            warnings = [found.warning]
            for spec in wanted[image]:
                current = running.get(spec.annotations.name, fallback)
                if _would_lose_variants(current, found):
                    _set(spec, current)
                    warnings.append(f"service {spec.annotations.name} {_KEEPS_VARIANTS}")
                elif why := await _why_kept(session, spec, current.image, found, image in ambiguous):
                    _set(spec, current)
                    warnings.append(f"service {spec.annotations.name} {why} (to run that one: image: {found.image})")
                else:
                    _set(spec, found)
            return warnings

    return [warning for warnings in await asyncio.gather(*map(one, wanted)) for warning in warnings if warning]


async def _why_kept(session: Session, spec: ServiceSpec, image: str, found: _Pinned, is_ambiguous: bool) -> str:
    """Return why `found` must not replace `image` (NAME@ID), or "" if it may. Only node-local images are compared."""
    import grpc

    from flota.specs.ownership import STACK
    from flota.v1.local_pb2 import ResolveImageRequest

    if not found.named_at or "@" not in image or image == found.image:
        return ""
    try:
        current = await _resolve(session, ResolveImageRequest(reference=image))
    except grpc.aio.AioRpcError:
        # No node has that image any longer, or its digest comes from a registry.
        return ""
    name, stack = spec.task.container.image, spec.annotations.labels.get(STACK)
    if current.built_for == stack and found.built_for not in ("", stack):
        return f"keeps the image of its own stack: the node's {name} was built for stack {found.built_for}"
    if is_ambiguous and current.built_for == found.built_for == stack:
        return f"keeps its image: the node's {name} may have been built for another service"
    is_newer = current.named_at.ToNanoseconds() > found.named_at
    return f"keeps its image, which is newer than the node's {name}" if is_newer else ""


async def _pinned(session: Session, image: str, services: Sequence[str]) -> _Pinned:
    """Resolve an image to NAME:TAG@DIGEST, with the user's login or that of one of `services`. Raises _NotPinned."""
    import grpc

    from flota.client.registry_auth import credentials_for
    from flota.v1.image_references import ImageReference
    from flota.v1.local_pb2 import ResolveImageRequest

    try:
        name = ImageReference.parse(image).tagged()
    except ValueError:
        # The managers will report the invalid name.
        return _Pinned(image)
    if name.digest:
        return _Pinned(image)
    request = ResolveImageRequest(reference=image, registry_auth=credentials_for(image, session.warn))
    try:
        found = await _resolve_for(session, request, services)
    except grpc.aio.AioRpcError as error:
        if await _was_loaded(session, name):
            return _Pinned(image)
        raise _NotPinned(
            f"image {image} could not be accessed on a registry to record its digest: each node will access it "
            "independently, possibly leading to different nodes running different versions of the image "
            f"({_reason(error)})"
        ) from None
    # An architecture may have several variants, which managers do not distinguish.
    platforms = [one for index, one in enumerate(found.platforms) if one not in found.platforms[:index]]
    named_at = found.named_at.ToNanoseconds()
    return _Pinned(f"{name.familiar}@{found.digest}", tuple(platforms), found.warning, named_at, found.built_for)


async def _resolve_for(session: Session, request: ResolveImageRequest, services: Sequence[str]) -> ResolveImageResponse:
    """Resolve with the request's login. If the registry denies that, let the leader use the services' logins."""
    import grpc

    from flota.v1.image_references import ImageReference
    from flota.v1.local_pb2 import ResolveImageRequest

    denials = grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.NOT_FOUND
    try:
        return await _resolve(session, request)
    except grpc.aio.AioRpcError as error:
        # UNAVAILABLE may be the rate limit for anonymous requests.
        if error.code() not in (*denials, grpc.StatusCode.UNAVAILABLE):
            raise
        if await _was_loaded(session, ImageReference.parse(request.reference).tagged()):
            raise
        for service in services:
            try:
                retry = ResolveImageRequest(reference=request.reference, service=service)
                return await session.control.ResolveImage(retry, timeout=_LIMIT)
            except grpc.aio.AioRpcError as next_error:
                if next_error.code() not in denials:
                    break
        raise


async def _resolve(session: Session, request: ResolveImageRequest) -> ResolveImageResponse:
    # A manager's TCP port does not serve the worker's API, so a remote session asks the leader.
    resolver = session.control if session.remote else session.agent
    return await resolver.ResolveImage(request, timeout=_LIMIT)


async def is_in_registry(session: Session, image: str) -> bool:
    """Whether a registry serves NAME@DIGEST. It does not if the digest is the ID of a built or loaded image."""
    try:
        await registry_digest(session, image)
    except ClientError:
        return False
    return True


async def registry_digest(session: Session, image: str) -> str:
    """Return the digest that an image has in its registry. Raises ClientError with the reason why it is unknown."""
    import grpc

    from flota.client.registry_auth import credentials_for
    from flota.v1.local_pb2 import ResolveImageRequest

    request = ResolveImageRequest(reference=image, registry_auth=credentials_for(image, session.warn))
    try:
        found = await _resolve(session, request)
    except grpc.aio.AioRpcError as error:
        raise ClientError(_reason(error)) from None
    if "manifest" not in found.media_type and "index" not in found.media_type:
        raise ClientError(found.warning or "a node has built or loaded an image of that name")
    return found.digest


async def _was_loaded(session: Session, name: ImageReference) -> bool:
    """Whether the image was built or loaded on this machine, not pulled."""
    import grpc

    from flota.v1.local_pb2 import InspectImageRequest

    if session.remote:
        return False
    try:
        image = (await session.agent.InspectImage(InspectImageRequest(reference=name.familiar))).image
    except grpc.aio.AioRpcError:
        return False
    return not any(digest.startswith(f"{name.familiar_name}@") for digest in image.digests)


def _reason(error: object) -> str:
    import grpc

    assert isinstance(error, grpc.aio.AioRpcError)
    if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
        return f"its registry did not answer within {_LIMIT:g} s"
    return error.details() or error.code().name


def keep_mounts_pinned(specs: Sequence[ServiceSpec], there: Mapping[str, Service]) -> None:
    """Keep image mounts and pre-start steps pinned if they use the image of a service in the stack.

    A mount or step that was pinned before gets that service's new digest, or keeps its old one if the service has none.
    The service with the mount or step gains no platforms, because only a build can produce the image for a new one.
    """
    from flota.specs.image_ownership import image_key
    from flota.specs.services.task_images import images_on
    from flota.stacks.translation.names import IMAGE

    images = {image_key(spec.annotations.labels.get(IMAGE, "")): spec.task.container.image for spec in specs}
    for spec in specs:
        stored = there.get(spec.annotations.name)
        former = images_on(stored.spec.task, None)[1:] if stored is not None else ()
        pinned = {image_key(one.partition("@")[0]): one for one in former if "@" in one}
        current = {key: images[key] if "@" in images[key] else pinned[key] for key in pinned.keys() & images.keys()}
        if stored is not None and any(image_key(one) in current for one in images_on(spec.task, None)[1:]):
            platforms = spec.task.placement.platforms
            if common := [one for one in stored.spec.task.placement.platforms if one in platforms]:
                del platforms[:]
                platforms.extend(common)
        for mount in spec.task.container.mounts:
            if mount.type == mount.TYPE_IMAGE:
                mount.source = current.get(image_key(mount.source), mount.source)
        for step in spec.task.container.pre_start:
            if step.image:
                step.image = current.get(image_key(step.image), step.image)
