"""Blocking calls on paths that may be on a network share, which hangs while its server is unreachable.

Such calls must not occupy a pool's threads. Each path has at most one thread, however many tasks wait for it.
"""

import asyncio
import os
import threading
from collections.abc import Callable, Hashable
from contextlib import suppress
from pathlib import Path
from weakref import WeakValueDictionary

from flota.base.threads import settle

# A lock exists as long as a thread holds it or a caller waits for it.
_turns: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()


async def call[T](key: Hashable, function: Callable[[], T]) -> T:
    """Run `function` in a thread, after earlier calls with the same key. Cancellation does not stop it."""
    loop = asyncio.get_running_loop()
    turn = _turns.setdefault((loop, key), asyncio.Lock())
    await turn.acquire()
    done: asyncio.Future[T] = loop.create_future()

    def deliver(result: T | None, error: Exception | None) -> None:
        turn.release()
        settle(done, result, error)

    def work() -> None:
        result, failure = None, None
        try:
            result = function()
        except Exception as error:  # noqa: BLE001 - the caller gets it
            failure = error
        # The loop may have been closed meanwhile.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(deliver, result, failure)

    try:
        threading.Thread(target=work, name="share", daemon=True).start()
    except RuntimeError:
        turn.release()
        raise
    return await done


async def until_it_answers(path: Path, mounted: Hashable = None) -> None:
    """Wait until the file system of `path` responds, even with an error. statfs(2) always reaches the server.

    `mounted` distinguishes successive mounts at the same path, because a call on an earlier mount may never return.
    """
    with suppress(OSError):
        await call(path if mounted is None else (path, mounted), lambda: os.statvfs(path))
