"""Remembers which digests polls have deployed and rollbacks have left, so that no poll undoes a rollback. Pure."""

from collections.abc import MutableSequence

from flota.specs.messages.command_lines import shell_words
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec

# The length of each list of digests in `FollowedImage`.
_KEPT = 20


def digest_of(spec: ServiceSpec) -> str:
    """The digest that the spec's image is pinned to; empty if it has none."""
    return spec.task.container.image.partition("@")[2]


def skipped_digests(service: Service) -> list[str]:
    """The digests that no poll deploys, oldest first. The service's own digest is not among them."""
    followed = service.followed_image
    digests = list(followed.rejected)
    if followed.tried not in digests:
        digests.insert(0, followed.tried)
    return [digest for digest in digests if digest not in ("", digest_of(service.spec))]


def is_from_poll(service: Service) -> bool:
    """Whether a poll has brought the service's digest."""
    digest = digest_of(service.spec)
    return bool(digest) and digest in (service.followed_image.tried, *service.followed_image.polled)


def has_moved_on(service: Service, declared: ServiceSpec) -> bool:
    """Whether the service follows the tag of `declared`, and has left the digest that its last rollback restored."""
    tag, _, digest = service.spec.task.container.image.partition("@")
    is_same_tag = declared.HasField("follow_image") and declared.task.container.image.partition("@")[0] == tag
    return is_same_tag and service.followed_image.restored not in ("", digest)


def command_to_deploy(service: Service, digest: str) -> str:
    """The command that gives the service a digest of its image, also one that polls skip."""
    image = f"{service.spec.task.container.image.partition('@')[0]}@{digest}"
    return shell_words("flota", "service", "update", "--image", image, service.spec.annotations.name)


def record_poll(changed: Service, stored: Service) -> None:
    """Record in `changed` that a poll has updated `stored` to it."""
    followed = changed.followed_image
    if is_from_poll(stored):
        # This digest runs again if the new one fails, so a series of failures must not push it out of the list.
        _append(followed.polled, digest_of(stored.spec))
    followed.tried = digest_of(changed.spec)
    followed.spec_version.CopyFrom(changed.spec_version)


def record_update(changed: Service) -> None:
    """Let polls deploy the service's digest again, since an update has chosen it."""
    if (digest := digest_of(changed.spec)) in changed.followed_image.rejected:
        changed.followed_image.rejected.remove(digest)


def record_rollback(changed: Service, stored: Service) -> None:
    """Record in `changed` the digest that a rollback of `stored` leaves, also if the service follows no tag yet."""
    left = digest_of(stored.spec)
    restored = digest_of(changed.spec)
    if not left or left == restored:
        return
    before = stored.followed_image
    undoes_rollback = left == before.restored and restored in before.rejected
    record_update(changed)
    changed.followed_image.restored = restored
    if not undoes_rollback:
        _append(changed.followed_image.rejected, left)


def _append(digests: MutableSequence[str], digest: str) -> None:
    others = [other for other in digests if other != digest]
    digests[:] = [*others, digest][-_KEPT:]
