"""Groups the concurrent builds of one deploy, so that a step they share is executed only once.

Otherwise services built from one Dockerfile would get different layers, the cache would keep only one of them, and the
next deploy would replace tasks although nothing changed. Builds of different deploys never wait for each other.
"""

import asyncio
from weakref import WeakValueDictionary

from flota.worker.images.build_steps import BuildSteps


class Group:
    """The builds of one deploy. `running` holds each build's steps until they are in the cache."""

    def __init__(self) -> None:
        self.running: set[BuildSteps] = set()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def turn(self, key: str) -> asyncio.Lock:
        """Return the lock that a build holds while it looks up this step in the cache and executes it."""
        return self._locks.setdefault(key, asyncio.Lock())
