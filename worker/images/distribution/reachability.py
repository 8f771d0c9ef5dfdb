"""Prevents unreachable registries from delaying the use of images that were built or loaded locally.

A name without a registry resolves to Docker Hub, and a firewall that drops packets causes a long timeout. A connection
is therefore attempted in the background, and callers wait for it only briefly. After one successful connection, the
registry is queried directly.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from flota.base.background import cancel
from flota.rpc.errors import FlotaError
from flota.specs.images.image_references import ImageReference

# Seconds that callers wait for a connection attempt, counted from its start. _LATER_WAIT applies after a failure.
_FIRST_WAIT, _LATER_WAIT = 1.0, 0.1
# Timeout of an attempt in seconds.
_LIMIT = 30.0
# Maximum number of registries to remember.
_MAX_REGISTRIES = 1000


@dataclass(frozen=True)
class _Attempt:
    task: asyncio.Task[bool]
    awaited_until: float


class Reachability:
    """Tracks which registries are reachable. `connects` probes the registry of a name, and may raise FlotaError."""

    def __init__(self, connects: Callable[[ImageReference], Awaitable[bool]]) -> None:
        self._connects = connects
        # The latest attempt for each registry.
        self._attempts: dict[str, _Attempt] = {}

    async def is_reachable(self, name: ImageReference) -> bool:
        """Whether the registry is known to be reachable after a brief wait."""
        now, last = asyncio.get_running_loop().time(), self._attempts.get(name.host)
        if last is None or (last.task.done() and not _succeeded(last)):
            if len(self._attempts) >= _MAX_REGISTRIES:
                self._attempts = {host: one for host, one in self._attempts.items() if not one.task.done()}
            task = asyncio.create_task(self._attempt(name), name=f"reach {name.host}")
            last = self._attempts[name.host] = _Attempt(task, now + (_FIRST_WAIT if last is None else _LATER_WAIT))
        if not last.task.done() and last.awaited_until > now:
            await asyncio.wait([last.task], timeout=last.awaited_until - now)
        return _succeeded(last)

    def doubt(self, name: ImageReference) -> None:
        """Forget a successful attempt, because a request has since found the registry unreachable."""
        if (last := self._attempts.get(name.host)) is not None and _succeeded(last):
            del self._attempts[name.host]

    async def stop(self) -> None:
        """Cancel all attempts."""
        await cancel(*(one.task for one in self._attempts.values()))

    async def _attempt(self, name: ImageReference) -> bool:
        with suppress(TimeoutError):
            try:
                async with asyncio.timeout(_LIMIT):
                    return await self._connects(name)
            except FlotaError:
                # Let the actual request report the error.
                return True
        return False


def _succeeded(attempt: _Attempt) -> bool:
    return attempt.task.done() and not attempt.task.cancelled() and attempt.task.result()
