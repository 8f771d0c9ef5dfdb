"""Compares the lineages of volumes. Shared by managers and workers. Pure.

A lineage is the short form of a state (states.py) that fits in a node's description.
"""

from collections.abc import Iterable
from contextlib import suppress

from google.protobuf.timestamp_pb2 import Timestamp

from flota.specs.volumes.states import Order, State, compare
from flota.v1.types_pb2 import RemovedVolume, Volume, VolumeLineage

# Storage faults of a volume that went back in time. Workers report the second one, so its text must not change.
EARLIER_STATE = "is an earlier state of its data"
OLDER_THAN_COPY = "is older than its copy"


def lineage_of(volume: Volume) -> VolumeLineage:
    """The lineage in a node's report of a volume."""
    return VolumeLineage(created_at=volume.created_at, epoch=volume.epoch, generation=volume.generation)


def created_at_of(origin: str) -> Timestamp:
    """Parse a backup's origin into the creation time that identifies its volume. Zero for a network share."""
    created_at = Timestamp()
    with suppress(ValueError):
        created_at.FromJsonString(origin)
    return created_at


def of_lineage(lineage: VolumeLineage) -> State:
    """Return the state that a lineage describes."""
    return State(lineage.created_at.ToJsonString(), epoch=lineage.epoch, generation=lineage.generation)


def difference(found: VolumeLineage, known: VolumeLineage) -> str:
    """Return why `found` does not descend from `known`, as a phrase without a subject; "" if it does."""
    if found.created_at != known.created_at:
        return "holds another volume of that name"
    return EARLIER_STATE if compare(of_lineage(found), of_lineage(known)) is Order.OLDER else ""


def is_removed(name: str, known: VolumeLineage, removed: Iterable[RemovedVolume]) -> bool:
    """Whether the known volume is among the removed ones. The removal of an outdated duplicate does not count."""
    return any(one.name == name and not difference(one.lineage, known) for one in removed)
