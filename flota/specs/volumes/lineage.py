"""Compares the lineages of volumes. Shared by managers and workers. Pure.

In a lineage, the creation time identifies the volume, and the epoch and generation order the states of its data.
"""

from collections.abc import Iterable
from contextlib import suppress

from google.protobuf.timestamp_pb2 import Timestamp

from flota.v1.types_pb2 import RemovedVolume, Volume, VolumeLineage


def lineage_of(volume: Volume) -> VolumeLineage:
    """The lineage in a node's report of a volume."""
    return VolumeLineage(created_at=volume.created_at, epoch=volume.epoch, generation=volume.generation)


def created_at_of(origin: str) -> Timestamp:
    """Parse a backup's origin into the creation time that identifies its volume. Zero for a network share."""
    created_at = Timestamp()
    with suppress(ValueError):
        created_at.FromJsonString(origin)
    return created_at


def difference(found: VolumeLineage, known: VolumeLineage) -> str:
    """Return why `found` does not descend from `known`, as a phrase without a subject; "" if it does."""
    if found.created_at != known.created_at:
        return "holds another volume of that name"
    return (
        "is an earlier state of its data" if (found.epoch, found.generation) < (known.epoch, known.generation) else ""
    )


def is_removed(name: str, known: VolumeLineage, removed: Iterable[RemovedVolume]) -> bool:
    """Whether the known volume is among the removed ones. The removal of an outdated duplicate does not count."""
    return any(one.name == name and not difference(one.lineage, known) for one in removed)
