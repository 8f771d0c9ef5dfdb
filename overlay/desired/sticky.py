"""Maps a client to one of a service's tasks, identically on every node. Pure.

Uses consistent hashing (Karger et al., 1997): each task has points on a ring, which is sampled at SLOTS positions. When
a task is added or removed, only the clients that it gains or loses move.
"""

from bisect import bisect
from functools import lru_cache
from hashlib import blake2b
from zlib import crc32

SLOTS = 1024
# The number of digests per task. Each digest gives 16 points on the ring.
_DIGESTS = 4
_RING = 1 << 32


@lru_cache(maxsize=512)
def slots(tasks: tuple[str, ...]) -> tuple[str, ...]:
    """The task of each slot, independent of the order of `tasks`."""
    ring = sorted((point, task) for task in tasks for point in _points(task))
    places = [point for point, _ in ring]
    return tuple(ring[bisect(places, slot * _RING // SLOTS) % len(ring)][1] for slot in range(SLOTS))


def task_of(client: str, tasks: tuple[str, ...]) -> str:
    """Return the task for the client with this name."""
    return slots(tasks)[crc32(client.encode()) % SLOTS]


def _points(task: str) -> list[int]:
    digests = b"".join(blake2b(task.encode(), salt=bytes([number])).digest() for number in range(_DIGESTS))
    return [int.from_bytes(digests[at : at + 4], "big") for at in range(0, len(digests), 4)]
