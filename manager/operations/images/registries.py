"""Enforces the cluster's list of allowed registries, if it has one."""

from flota.manager.store import Transaction
from flota.rpc.errors import InvalidArgument
from flota.specs.rules.images import comes_from
from flota.specs.services.task_images import images_of
from flota.v1.specs_pb2 import ServiceSpec

# The number of registries listed in an error, to keep it short.
_SHOWN = 5


def check_registry_allowed(tx: Transaction, spec: ServiceSpec, before: ServiceSpec | None = None) -> None:
    """Raise InvalidArgument for an image from a forbidden registry.

    Images in `before` may stay, so that the service can still be scaled and repaired.
    """
    known = images_of(before.task) if before is not None else ()
    for image in images_of(spec.task):
        if image not in known:
            check_allowed(tx, image)


def check_allowed(tx: Transaction, image: str) -> None:
    """Raises InvalidArgument."""
    if not is_allowed(tx, image):
        allowed = next(iter(tx.clusters)).spec.allowed_registries
        more = f" and {len(allowed) - _SHOWN} more" if len(allowed) > _SHOWN else ""
        raise InvalidArgument.of("image", image, f"this swarm allows images from {', '.join(allowed[:_SHOWN])}{more}")


def is_allowed(tx: Transaction, image: str) -> bool:
    cluster = tx.cluster
    return cluster is None or not cluster.spec.allowed_registries or comes_from(image, cluster.spec.allowed_registries)
