"""Resolves tags to digests before a service is created or changed, as Docker's client does (QueryRegistry).

All nodes then run the same image, whenever they pull it. The local worker queries the registry, or the leader's worker
for a remote client. An image that was built or loaded on a node resolves to its ID, by which other nodes fetch it. If
neither works, the tag is kept, with Docker's warning if the image is from a registry. A service that already has a
registry's digest for that tag keeps it. That is a failure, because the tag may have moved, unless the registry has
answered that the tag no longer exists.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

lazy import grpc
lazy from grpc.aio import AioRpcError

from flota.client.errors import ClientError, NotResolved, status_of
from flota.specs.findings import Finding
from flota.specs.messages.diagnostics import Wording, setting
lazy from flota.client.images.registry_auth import credentials_for
lazy from flota.client.session import Session
lazy from flota.specs.access.ownership import STACK
lazy from flota.specs.images.image_ownership import image_key
lazy from flota.specs.images.image_references import ImageReference
lazy from flota.specs.rules.images import same_registry
lazy from flota.specs.services.task_images import images_on, variants_of
lazy from flota.stacks.translation.names import IMAGE
lazy from flota.v1.local_pb2 import InspectImageRequest, ResolveImageRequest, ResolveImageResponse
lazy from flota.v1.objects_pb2 import Service
lazy from flota.v1.specs_pb2 import ImageVariant, ServiceSpec
lazy from flota.v1.types_pb2 import Platform

# What a failed lookup means if the service gets the image all the same.
UNPINNED = (
    " to record its digest: each node will access it independently, possibly leading to different nodes running "
    "different versions of the image"
)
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

    def __init__(self, image: str, error: AioRpcError) -> None:
        reason = _reason(error)
        super().__init__(f"image {image} could not be accessed on a registry{UNPINNED} ({reason})")
        # The text for a service that keeps its digest.
        self.cause = f"image {image} could not be accessed on a registry ({reason})"
        # A tag that was deleted, as by a cleanup policy, has no newer image.
        self.may_have_moved = status_of(error) != "NOT_FOUND"


async def pin(session: Session, spec: ServiceSpec, stored: ServiceSpec | None = None) -> list[str]:
    """Add the digest to the service's image, and the image's platforms to its placement. Returns warnings.

    `stored` is the spec before an update. Its image is kept if it has the same name and `pin_all` would keep it.
    Raises NotResolved instead of replacing a registry's digest with its own tag, of which nodes may have older images.
    """
    name = spec.annotations.name
    current = _Pinned("") if stored is None else _of_service(stored)
    # Drop the platforms of the previous image.
    del spec.task.placement.platforms[:]
    try:
        found = await _look_up(session, spec.task.container.image, [name])
    except _NotPinned as failure:
        is_same_tag = image_key(_without_digest(current.image)) == image_key(spec.task.container.image)
        if is_same_tag and await _has_registry_digest(session, current.image):
            if failure.may_have_moved:
                raise NotResolved(f"nothing was changed: {failure.cause}") from None
            return [_keep(spec, current, f"keeps its present image: {failure.cause}")]
        return [str(failure)]
    if _would_lose_variants(current, found):
        return [_keep(spec, current, _KEEPS_VARIANTS)]
    is_same_name = _without_digest(current.image) == _without_digest(found.image)
    if is_same_name and (why := await _why_kept(session, spec, current.image, found, is_ambiguous=False)):
        return [
            _keep(
                spec,
                current,
                f"{why} (to run that one" + setting(": --image", ", set the image to") + f" {found.image})",
            )
        ]
    _set(spec, found)
    return [found.warning] if found.warning else []


async def pin_all(
    session: Session,
    specs: Iterable[ServiceSpec],
    there: Mapping[str, Service],
    resolve_image: str,
    ambiguous: Collection[str],
    inherits_logins: bool = False,
) -> tuple[list[str], list[str]]:
    """Pin the images of a stack's services. Return warnings, and the tags whose registry digests could not be renewed.

    `there` has the existing services. `resolve_image` is always, changed or never. `ambiguous` has the names that
    several builds share. With `inherits_logins`, a new service's image is resolved with the existing services' logins.
    """
    by_image: dict[str, list[ServiceSpec]] = {}
    for spec in specs:
        if resolve_image == "always" or (resolve_image == "changed" and _unchanged_image(spec, there) is None):
            by_image.setdefault(spec.task.container.image, []).append(spec)
    turns = asyncio.Semaphore(_AT_ONCE)
    unresolved: list[str] = []

    async def pin_image(image: str, users: Sequence[ServiceSpec]) -> list[str]:
        current = _current_images(image, users, there)
        async with turns:
            try:
                found = await _look_up(session, image, _login_sources(image, users, there, inherits_logins))
            except _NotPinned as failure:
                # The name cannot be resolved now, so each service keeps its digest.
                for spec, kept in zip(users, current, strict=True):
                    _set(spec, kept)
                for pinned in {kept.image for kept in current}:
                    if await _has_registry_digest(session, pinned):
                        if failure.may_have_moved:
                            unresolved.append(image)
                        return [f"{failure.cause}: its services keep their present image"]
                return [str(failure)]
            warnings = [found.warning]
            for spec, running in zip(users, current, strict=True):
                warnings.append(await _replace_or_keep(session, spec, running, found, image in ambiguous))
            return warnings

    results = await asyncio.gather(*(pin_image(image, users) for image, users in by_image.items()))
    return [warning for warnings in results for warning in warnings if warning], sorted(unresolved)


async def pin_held(session: Session, specs: Iterable[ServiceSpec], there: Mapping[str, Service]) -> list[str]:
    """Pin the images of services with `pull_policy: never` to those that nodes have. Returns warnings.

    Raises NotResolved if no node has an image, unless its service runs it already.
    """
    warnings = []
    for spec in specs:
        if "@" in (image := spec.task.container.image):
            continue
        current = _unchanged_image(spec, there)
        try:
            held = await _resolve(session, ResolveImageRequest(reference=image, held_only=True))
        except grpc.aio.AioRpcError as error:
            if current is None:
                text = f"nothing was changed: service {spec.annotations.name} has pull_policy: never"
                raise NotResolved(f"{text}, but {_reason(error)}; load the image, or remove the key") from None
            _set(spec, current)
            continue
        pinned = f"{ImageReference.parse(image).tagged().familiar}@{held.digest}" if held.digest else image
        found = _Pinned(pinned, tuple(held.platforms), "", held.named_at.ToNanoseconds(), held.built_for)
        warnings.append(await _replace_or_keep(session, spec, current or _Pinned(image), found, is_ambiguous=False))
    return list(filter(None, warnings))


class Absence(NamedTuple):
    """Why an image was not found."""

    cause: str
    # False if its registry has failed or denied access, so that the image may exist.
    is_certain: bool


async def absence_of(
    session: Session, image: str, services: Sequence[str], *, held_only: bool = False
) -> Absence | None:
    """Return None if a registry or a node has the image. With `held_only`, no registry is asked.

    The registry may be asked with the stored logins of `services`.
    """
    absence = Absence(f"no node has the image {image}", is_certain=True)
    if not held_only:
        try:
            await _look_up(session, image, services)
            return None
        except _NotPinned as failure:
            absence = Absence(failure.cause, is_certain=not failure.may_have_moved)
    try:
        await _resolve(session, ResolveImageRequest(reference=image, held_only=True))
    except grpc.aio.AioRpcError:
        return absence
    return None


def keep_image(spec: ServiceSpec, stored: ServiceSpec) -> None:
    """Give a service the image that it runs, for all architectures."""
    _set(spec, _of_service(stored))


async def _has_registry_digest(session: Session, image: str) -> bool:
    """Whether an image has a digest, other than the ID of an image that a node has built or loaded."""
    if "@" not in image:
        return False
    try:
        return _is_from_registry(await _resolve(session, ResolveImageRequest(reference=image)))
    except grpc.aio.AioRpcError:
        return True


def _is_from_registry(found: ResolveImageResponse) -> bool:
    return "manifest" in found.media_type or "index" in found.media_type


def _unchanged_image(spec: ServiceSpec, there: Mapping[str, Service]) -> _Pinned | None:
    """Return the image that the service runs, if the Compose file still names the same one."""
    stored = there.get(spec.annotations.name)
    if stored is None or stored.spec.annotations.labels.get(IMAGE) != spec.task.container.image:
        return None
    return _of_service(stored.spec)


def _current_images(image: str, users: Sequence[ServiceSpec], there: Mapping[str, Service]) -> list[_Pinned]:
    """Return what each user of a name runs now. A service that starts using the name shares the others' digest."""
    unchanged = [_unchanged_image(spec, there) for spec in users]
    shared = next(filter(None, unchanged), _Pinned(image))
    return [own or shared for own in unchanged]


def _login_sources(
    image: str, users: Sequence[ServiceSpec], there: Mapping[str, Service], inherits_logins: bool
) -> list[str]:
    """Return the names of the services whose stored logins may resolve the image."""
    names = [spec.annotations.name for spec in users]
    sources = [name for name in names if name in there]
    if inherits_logins and not sources:
        sources = [name for name in there if same_registry(image, there[name].spec.task.container.image)]
    return sources or names[:1]


async def _replace_or_keep(
    session: Session, spec: ServiceSpec, current: _Pinned, found: _Pinned, is_ambiguous: bool
) -> str:
    """Give a stack's service the image that was found. If that is unsuitable, keep `current` and return a warning."""
    if _would_lose_variants(current, found):
        return _keep(spec, current, _KEEPS_VARIANTS)
    if why := await _why_kept(session, spec, current.image, found, is_ambiguous):
        return _keep(spec, current, f"{why} (to run that one: image: {found.image})")
    _set(spec, found)
    return ""


def _keep(spec: ServiceSpec, current: _Pinned, why: Wording) -> str:
    """Leave the service its current image, and return the warning."""
    _set(spec, current)
    return Finding(f"service {spec.annotations.name} " + why)


def _without_digest(image: str) -> str:
    return image.partition("@")[0]


def _set(spec: ServiceSpec, found: _Pinned) -> None:
    spec.task.container.image = found.image
    if not spec.task.placement.platforms:
        spec.task.placement.platforms.extend(found.platforms)
    variants = spec.task.container.image_variants
    variants.extend([one for one in found.variants if one not in variants])


def _of_service(stored: ServiceSpec) -> _Pinned:
    task = stored.task
    return _Pinned(task.container.image, tuple(task.placement.platforms), variants=tuple(variants_of(task)))


def _would_lose_variants(current: _Pinned, found: _Pinned) -> bool:
    """Whether the image name now resolves to a single-architecture node-local image, but the service has variants."""
    is_of_nodes = bool(found.named_at) or "@" not in found.image
    is_same_name = image_key(_without_digest(current.image)) == image_key(_without_digest(found.image))
    return is_of_nodes and is_same_name and any(variant.image == current.image for variant in current.variants)


async def _why_kept(session: Session, spec: ServiceSpec, image: str, found: _Pinned, is_ambiguous: bool) -> str:
    """Return why `found` must not replace `image` (NAME@ID), or "" if it may. Only node-local images are compared.

    An image is unsuitable if it belongs to another stack, is one of several builds with the same name, or is older.
    """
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


async def _look_up(session: Session, image: str, services: Sequence[str]) -> _Pinned:
    """Resolve an image to NAME:TAG@DIGEST, with the user's login or that of one of `services`. Raises _NotPinned."""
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
        raise _NotPinned(image, error) from None
    # An architecture may have several variants, which managers do not distinguish.
    platforms = [one for index, one in enumerate(found.platforms) if one not in found.platforms[:index]]
    named_at = found.named_at.ToNanoseconds()
    return _Pinned(f"{name.familiar}@{found.digest}", tuple(platforms), found.warning, named_at, found.built_for)


async def _resolve_for(session: Session, request: ResolveImageRequest, services: Sequence[str]) -> ResolveImageResponse:
    """Resolve with the request's login. If the registry denies that, let the leader use the services' logins."""
    denials = grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.NOT_FOUND
    try:
        return await _resolve(session, request)
    except grpc.aio.AioRpcError as error:
        # UNAVAILABLE may be the rate limit for anonymous requests.
        if error.code() not in (*denials, grpc.StatusCode.UNAVAILABLE):
            raise
        if await _was_loaded(session, ImageReference.parse(request.reference).tagged()):
            raise
        answer = error
        for service in services:
            try:
                retry = ResolveImageRequest(reference=request.reference, service=service)
                return await session.control.ResolveImage(retry, timeout=_LIMIT)
            except grpc.aio.AioRpcError as next_error:
                if next_error.code() not in denials:
                    break
                if next_error.code() == grpc.StatusCode.NOT_FOUND and not request.registry_auth:
                    # This says more than the refusal of an anonymous request.
                    answer = next_error
        raise answer from None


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
    request = ResolveImageRequest(reference=image, registry_auth=credentials_for(image, session.warn))
    try:
        found = await _resolve(session, request)
    except grpc.aio.AioRpcError as error:
        raise ClientError(_reason(error)) from None
    if not _is_from_registry(found):
        raise ClientError(found.warning or "a node has built or loaded an image of that name")
    return found.digest


async def _was_loaded(session: Session, name: ImageReference) -> bool:
    """Whether the image was built or loaded on this machine, not pulled."""
    if session.remote:
        return False
    try:
        image = (await session.agent.InspectImage(InspectImageRequest(reference=name.familiar))).image
    except grpc.aio.AioRpcError:
        return False
    return not any(digest.startswith(f"{name.familiar_name}@") for digest in image.digests)


def _reason(error: AioRpcError) -> str:
    if status_of(error) == "DEADLINE_EXCEEDED":
        return f"its registry did not answer within {_LIMIT:g} s"
    return error.details() or error.code().name


def keep_mounts_pinned(specs: Sequence[ServiceSpec], there: Mapping[str, Service]) -> None:
    """Keep image mounts and pre-start steps pinned if they use the image of a service in the stack.

    A mount or step that was pinned before gets that service's new digest, or keeps its old one if the service has none.
    The service with the mount or step gains no platforms, because only a build can produce the image for a new one.
    """
    images = {image_key(spec.annotations.labels.get(IMAGE, "")): spec.task.container.image for spec in specs}
    for spec in specs:
        stored = there.get(spec.annotations.name)
        if stored is None:
            continue
        pins = _mount_pins(stored.spec, images)
        if any(image_key(one) in pins for one in images_on(spec.task, None)[1:]):
            _gain_no_platforms(spec, stored.spec)
        for mount in spec.task.container.mounts:
            if mount.type == mount.TYPE_IMAGE:
                mount.source = pins.get(image_key(mount.source), mount.source)
        for step in spec.task.container.pre_start:
            if step.image:
                step.image = pins.get(image_key(step.image), step.image)


def _mount_pins(stored: ServiceSpec, images: Mapping[str, str]) -> dict[str, str]:
    """Return the present pin of each image that `stored` has pinned in a mount or step, and that is among `images`.

    Both mappings are keyed by `image_key`.
    """
    pins = {}
    for former in images_on(stored.task, None)[1:]:
        key = image_key(_without_digest(former))
        if "@" in former and key in images:
            pins[key] = images[key] if "@" in images[key] else former
    return pins


def _gain_no_platforms(spec: ServiceSpec, stored: ServiceSpec) -> None:
    """Restrict the spec to the platforms that it had before, unless none would remain."""
    platforms = spec.task.placement.platforms
    if common := [one for one in stored.task.placement.platforms if one in platforms]:
        del platforms[:]
        platforms.extend(common)
