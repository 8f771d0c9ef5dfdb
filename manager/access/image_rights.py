"""Prevents operators from using images that were built for other stacks (specs/images/image_ownership.py)."""

from collections.abc import Collection, Iterator

from flota.manager.access.permissions import acting_for, stack_of
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import PermissionDenied
from flota.specs.images.image_ownership import image_key, is_foreign_name, refusal
from flota.specs.services.task_images import images_of
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


def shared_images(tx: Transaction, stacks: Collection[str]) -> dict[str, set[str]]:
    """Map each image's `image_key` to the stacks that use the image in a service shared with `stacks`."""
    found: dict[str, set[str]] = {}
    entries = {"*", *stacks, *(f"{stack[:end]}*" for stack in stacks for end in range(len(stack) + 1))}
    for service in (one for entry in entries for one in tx.services.by("shared_with", entry)):
        if stack := stack_of(service.spec.annotations):
            for image in images_of(service.spec.task):
                found.setdefault(image_key(image), set()).add(stack)
    return found


def check_images(tx: Transaction, caller: Caller, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """Refuse a new image that is known to be another stack's. Raises PermissionDenied."""
    caller = acting_for(caller, stack_of(spec.annotations))
    for image in _new_images(spec, before):
        stacks = _usable(tx, caller.stacks, image)
        owners = {stack.name for stack in tx.followed_stacks.by("built", image_key(image))}
        if is_foreign_name(image, stacks) or (owners and owners.isdisjoint(stacks)):
            raise PermissionDenied(f"user {caller.user}: {refusal(image, min(owners, default=''), caller.stacks)}")


def limit_images(tx: Transaction, caller: Caller, service: Service, stored: Service | None, *, goes_back: bool) -> None:
    """Set `service.image_limits`: for each image reference, the stacks whose built images it may resolve to.

    Nodes enforce these limits. An image has no limit if the user who set it is not limited to stacks. A rollback by
    such a user keeps the image's existing limit, and a webhook keeps that of the tag whose digest it updates.
    """
    caller = acting_for(caller, stack_of(service.spec.annotations))
    limits = {image: set(stacks.split(",")) for image, stacks in service.image_limits.items()}
    for image in _new_images(service.spec, stored.spec if stored is not None else None):
        if caller.stacks:
            limits[image] = set(caller.stacks)
        elif caller.by_webhook and stored is not None and stored.spec.task.container.image in limits:
            limits[image] = limits[stored.spec.task.container.image]
        elif not goes_back:
            limits.pop(image, None)
    service.ClearField("image_limits")
    for image in limits.keys() & _images_in_reach(tx, service, stored) if limits else ():
        # An admin may have shared the image since the limit was set.
        sharers = _usable(tx, caller.stacks or [stack_of(service.spec.annotations)], image) - caller.stacks
        service.image_limits[image] = ",".join(sorted(limits[image] | sharers - {""}))


def _usable(tx: Transaction, stacks: Collection[str], image: str) -> set[str]:
    return {*stacks, *shared_images(tx, stacks).get(image_key(image), ())}


def _new_images(spec: ServiceSpec, before: ServiceSpec | None) -> list[str]:
    known = images_of(before.task) if before is not None else ()
    return [image for image in images_of(spec.task) if image not in known]


def _images_in_reach(tx: Transaction, service: Service, stored: Service | None) -> Iterator[str]:
    """Yield the images of all specs from which the orchestrator may create a task without another check."""
    yield from images_of(service.spec.task)
    if stored is not None:
        for spec in (stored.spec, stored.previous_spec, stored.schedule_status.active_spec):
            yield from images_of(spec.task)
        yield from (image for task in tx.tasks.by("service", stored.id) for image in images_of(task.spec))
