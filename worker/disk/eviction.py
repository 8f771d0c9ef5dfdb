"""Decides which task to evict from a disk that is nearly full. Pure; sizes are either all bytes or all inodes.

A task is evicted only if writable layers are the cause, that is, at least half of the used space, or half of the growth
since an earlier measurement. Otherwise a volume, a log or something outside flota fills the disk, and an eviction would
stop a task without helping.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass


@dataclass(frozen=True)
class Measurement:
    """The used space of the disk, and the writable layers of the running tasks by id, at one time."""

    used: int
    layers: Mapping[str, int]
    # Layers whose measurement timed out. They may be larger than reported.
    incomplete: Collection[str] = ()


_EMPTY_DISK = Measurement(0, {})


def victim(now: Measurement, earlier: Iterable[Measurement], reserve: int) -> str | None:
    """The id of the task to evict, if any. A layer that has grown by less than `reserve` is never the cause."""
    suspects = []
    for before in (_EMPTY_DISK, *earlier):
        growth = {
            task_id: size - before.layers.get(task_id, 0)
            for task_id, size in now.layers.items()
            if task_id not in before.incomplete
        }
        largest = max(growth, key=growth.__getitem__, default=None)
        if largest is None or growth[largest] < reserve:
            continue
        # If total usage has barely grown, the layers only took space that other files freed, and are not the cause.
        added = now.used - before.used
        if added >= reserve and 2 * sum(growth.values()) >= added:
            suspects.append(largest)
    return max(suspects, key=now.layers.__getitem__, default=None)
