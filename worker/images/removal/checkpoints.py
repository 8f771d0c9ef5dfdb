"""Recognizes the images that managers no longer need only because they were restored from a snapshot. Pure.

When services begin to need an image that no registry has, the node raises a counter in the managers' store, and records
the new value beside the image. Managers that have a lower value have gone back to a time before they needed the image.
Only the node raises its counter, so restored managers cannot reach the value again unnoticed.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

from flota.worker.images.index.index import Index
from flota.worker.images.removal.gc_policy import LAST_BUILD, is_removable

# The checkpoint of an image that restored managers have forgotten. No counter reaches it.
_FORGOTTEN = 1 << 52


def forgotten(index: Index, stored: int) -> set[str]:
    """Return the images that were needed in a state which managers with the counter `stored` lack."""
    return {image_id for image_id, image in index.images.items() if image.checkpoint > stored}


def is_due(index: Index, held: Collection[str], now: float) -> bool:
    """Whether services may have begun to need a built or copied image that garbage collection could remove."""
    return any(
        image.checkpoint in (0, _FORGOTTEN) and (image_id in held or now - image.used < LAST_BUILD)
        for image_id, image in index.images.items()
        if is_removable(image) and (image.built or not image.is_from_registry(image_id))
    )


def before_raise(index: Index, needed: Collection[str], stored: int) -> dict[str, int]:
    """Return the checkpoints that must be on the disk before the counter rises."""
    unneeded = dict.fromkeys(index.images.keys() - needed, 0)
    return unneeded | dict.fromkeys(forgotten(index, stored), _FORGOTTEN)


def lacking(index: Index, needed: Collection[str], stored: int) -> list[str]:
    """Return the needed images that have no checkpoint which the managers know."""
    return [image_id for image_id in needed if not 0 < index.images[image_id].checkpoint <= stored]


def with_checkpoints(index: Index, checkpoints: Mapping[str, int]) -> Index:
    images = {
        image_id: replace(image, checkpoint=checkpoints[image_id]) if image_id in checkpoints else image
        for image_id, image in index.images.items()
    }
    return replace(index, images=images)
