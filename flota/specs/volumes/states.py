"""Compares two states of a volume. Every decision about older and newer data comes from `compare`. Pure.

A state is a volume's identity and its history (history.py). Counters decide only where histories cannot: for the data
of earlier releases, on storage without extended attributes, and for the managers' records. A record can show that a
volume went back in time. It never shows that any node still has the recorded state.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Protocol

from flota.specs.volumes.history import are_related, contains, head
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.types_pb2 import VolumeHistory
from flota.v1.volume_transfers_pb2 import MeasureVolumesResponse


class Order(Enum):
    """How one state relates to another."""

    SAME = auto()
    OLDER = auto()
    NEWER = auto()
    # Each has writes that the other lacks.
    FORKED = auto()
    UNKNOWN = auto()

    @property
    def is_contained(self) -> bool:
        """Whether the other state has all writes of this one. Only such a state may be overwritten or pruned."""
        return self in (Order.SAME, Order.OLDER)

    @property
    def is_later(self) -> bool:
        """Whether this state is known to have writes that the other lacks."""
        return self in (Order.NEWER, Order.FORKED)


@dataclass(frozen=True)
class State:
    """What is known of a directory, a backup or a record. A counter is None if the source does not have it."""

    volume_id: str = ""
    history: VolumeHistory = field(default_factory=VolumeHistory)
    epoch: int = 0
    serial: int | None = None
    generation: int | None = None


class Synced(Protocol):
    """A directory or a record that names a sync cycle."""

    @property
    def epoch(self) -> int: ...

    @property
    def serial(self) -> int: ...


def compare(state: State, other: State) -> Order:
    """Return how `state` relates to `other`."""
    if state.volume_id != other.volume_id:
        return Order.UNKNOWN
    if not (state.history.branches and other.history.branches):
        return _by_counters(state, other)
    if contains(other.history, head(state.history)):
        return Order.SAME if head(state.history) == head(other.history) else Order.OLDER
    if contains(state.history, head(other.history)):
        return Order.NEWER
    if are_related(state.history, other.history):
        return Order.FORKED
    # One history was lost or cut off. Higher counters still prove later writes. Lower ones prove nothing, because a
    # restored machine counts the same numbers again.
    return Order.NEWER if _by_counters(state, other) is Order.NEWER else Order.UNKNOWN


def _by_counters(state: State, other: State) -> Order:
    for count, other_count in ((state.generation, other.generation), (state.serial, other.serial)):
        if count is None or other_count is None:
            continue
        if (state.epoch, count) == (other.epoch, other_count):
            return Order.SAME
        return Order.OLDER if (state.epoch, count) < (other.epoch, other_count) else Order.NEWER
    return Order.UNKNOWN


def newest_first[T](items: Iterable[T], state_of: Callable[[T], State]) -> list[T]:
    """Return the items with each before all older ones. Others keep their order."""
    result: list[T] = []
    for item in items:
        orders = [compare(state_of(item), state_of(other)) for other in result]
        result.insert(orders.index(Order.NEWER) if Order.NEWER in orders else len(result), item)
    return result


def of_directory(use: MeasureVolumesResponse.Use) -> State:
    """Return the state that a node has read from a volume or a copy."""
    # The serial of a move is random. A volume has epoch 0 until it is first sent, in epoch 1 at the earliest.
    is_ordered = use.serial < MOVE_SERIALS or bool(use.history.branches)
    return State(use.created, use.history, max(use.epoch, 1), use.serial if is_ordered else 0)


def of_sync_cycle(synced: Synced) -> State:
    """Return a state that can be compared with the managers' records of the same volume's copies."""
    return State(epoch=synced.epoch, serial=synced.serial)


def is_before_copy(synced: Synced, recorded: tuple[int, int]) -> bool:
    """Whether a directory is older than the copy with the recorded epoch and serial."""
    epoch, serial = recorded
    return compare(of_sync_cycle(synced), State(epoch=epoch, serial=serial)) is Order.OLDER


def compare_directories(use: MeasureVolumesResponse.Use, other: MeasureVolumesResponse.Use) -> Order:
    """Return how one node's directory relates to another's."""
    return compare(of_directory(use), of_directory(other))


def lacks(home: MeasureVolumesResponse.Use, other: MeasureVolumesResponse.Use) -> bool:
    """Whether `other` is the same volume as `home`, and may have writes that `home` does not have.

    False if either node could not read the state.
    """
    if not (home.HasField("history") and other.HasField("history")) or home.created != other.created:
        return False
    has_state = bool(other.serial or other.history.branches)
    return has_state and not compare_directories(other, home).is_contained


def needs_choice(home: MeasureVolumesResponse.Use, other: MeasureVolumesResponse.Use, chosen_epoch: int) -> bool:
    """Whether a user must choose between the two: `other` is later, complete, and was not given up."""
    is_eligible = bool(of_directory(other).serial) and other.epoch >= chosen_epoch
    return is_eligible and lacks(home, other) and compare_directories(other, home).is_later
