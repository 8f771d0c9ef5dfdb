"""Which of a service's tasks a client's address belongs to: the same on every node. Pure.

Consistent hashing (Karger et al., 1997): each task has points on a ring, which is read off at SLOTS places. When a task
comes or goes, only the clients that it gets or had go to another one.
"""

from bisect import bisect
from functools import lru_cache
from hashlib import blake2b
from zlib import crc32

SLOTS = 1024
# A task's, from digests of 16 points each.
_DIGESTS = 4
_RING = 1 << 32


@lru_cache(maxsize=512)
def slots(tasks: tuple[str, ...]) -> tuple[str, ...]:
    """The task of each slot, independent of the order of `tasks`."""
    ring = sorted((point, task) for task in tasks for point in _points(task))
    places = [point for point, _ in ring]
    return tuple(ring[bisect(places, slot * _RING // SLOTS) % len(ring)][1] for slot in range(SLOTS))


def task_of(client: str, tasks: tuple[str, ...]) -> str:
    """The one for a client that has a name."""
    return slots(tasks)[crc32(client.encode()) % SLOTS]


def _points(task: str) -> list[int]:
    digests = b"".join(blake2b(task.encode(), salt=bytes([number])).digest() for number in range(_DIGESTS))
    return [int.from_bytes(digests[at : at + 4], "big") for at in range(0, len(digests), 4)]
