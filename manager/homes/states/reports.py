"""Waits until a change that a node has made to its volumes has reached the store."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from flota.manager.store import Store, WatchClosed


async def wait_for_report(store: Store, is_reported: Callable[[], bool], seconds: float) -> bool:
    """Check `is_reported` after each change of a node. Return False if it is still false after `seconds`."""
    try:
        async with asyncio.timeout(seconds):
            while not is_reported():
                with suppress(WatchClosed), store.watch("node") as changes:
                    await changes.next()
    except TimeoutError:
        return False
    return True
