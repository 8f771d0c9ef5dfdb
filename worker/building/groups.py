"""The builds that one deploy runs at the same time, which execute a step that they have in common only once.

Otherwise the services of one Dockerfile would get different layers, of which the cache keeps one, and the next deploy
would replace tasks without any change. Builds of different deploys never wait for each other.
"""

import asyncio
from weakref import WeakValueDictionary

from flota.worker.images.build_steps import BuildSteps


class Group:
    """`running` has the steps of its builds, each until that build's steps are in the cache."""

    def __init__(self) -> None:
        self.running: set[BuildSteps] = set()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def turn(self, key: str) -> asyncio.Lock:
        """Return the lock that a build holds while it looks for this step and executes it."""
        return self._locks.setdefault(key, asyncio.Lock())
