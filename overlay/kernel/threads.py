"""Threads for blocking kernel calls, so that the event loop never blocks.

`KernelThread` is one thread that makes and removes namespaces, links and entries, in order: entering a namespace
changes a whole thread, the kernel takes one lock for links anyway, and two changes of one network must not overtake
each other.

`NamespaceThreads` are several, for nftables: the kernel takes some ten milliseconds to free a rule that is
replaced (it waits for its readers), for which no attaching task should have to wait. Calls that only use the
processor have fewer threads of their own: more would compete for the interpreter.
"""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import ParamSpec, TypeVar

from flota.base.threads import Threads
from flota.overlay.kernel import namespaces

P = ParamSpec("P")
T = TypeVar("T")

_THREADS = 8


class KernelThread:
    """Owned by one Network; `stop` after the last call."""

    def __init__(self) -> None:
        self._thread = Threads("overlay-kernel")

    async def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function` on the thread, after all calls before it.

        A call that has begun is waited for even if the caller is cancelled, so that no change stays half made without
        an owner.
        """
        return await self._thread.finish(partial(function, *args, **kwargs))

    def stop(self) -> None:
        """Wait for what is under way and end the thread."""
        self._thread.stop()


class NamespaceThreads:
    """Owned by one Network; `home` is the namespace they live in when not called elsewhere."""

    def __init__(self, home: int) -> None:
        self._home = home
        self._threads = Threads("overlay-nftables", _THREADS)
        self._quick = Threads("overlay-quick", min(_THREADS, ((os.cpu_count() or 1) + 1) // 2))

    async def inside(self, namespace: Path | None, function: Callable[[], T]) -> T:
        """Run `function` on a thread that is in a kept namespace, or in the node's (None). Callers keep the order."""
        return await self._threads.finish(partial(self._there, namespace, function))

    async def quickly_inside(self, namespace: Path, function: Callable[[], T]) -> T:
        """The same for a `function` that waits for nothing."""
        return await self._quick.finish(partial(self._there, namespace, function))

    def _there(self, namespace: Path | None, function: Callable[[], T]) -> T:
        if namespace is None:
            return function()
        with namespaces.entered(namespace, self._home):
            return function()

    def stop(self) -> None:
        """Wait for what is under way and end the threads."""
        self._threads.stop()
        self._quick.stop()


def open_home() -> int:
    """Descriptor of the namespace that the process lives in."""
    return os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
