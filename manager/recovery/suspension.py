"""Suspends leader loops during a recovery. A swarm is suspended only from its restore on, so no loop has to stop."""

from collections.abc import Callable
from contextlib import suppress

from flota.manager.store import Store, WatchClosed
from flota.v1.objects_pb2 import Cluster


async def wait_while(store: Store, condition: Callable[[Cluster], bool]) -> None:
    """Return when the condition no longer holds."""
    while store.cluster is not None and condition(store.cluster):
        with suppress(WatchClosed), store.watch("cluster") as changes:
            await changes.next()
