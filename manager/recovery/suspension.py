"""Suspends leader loops during a recovery. Suspension starts with the restore, so no running loop has to be stopped."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from flota.manager.store import Store, WatchClosed
from flota.specs.recovery import is_isolated
from flota.v1.objects_pb2 import Cluster

# Seconds. Equal to the time for which a service may lack replicas before it raises an alarm.
ALARM_DELAY = 60.0


async def wait_while(store: Store, condition: Callable[[Cluster], bool]) -> None:
    """Return when the condition no longer holds."""
    while store.cluster is not None and condition(store.cluster):
        with suppress(WatchClosed), store.watch("cluster") as changes:
            await changes.next()


async def wait_to_raise_alarms(store: Store) -> None:
    """Return ALARM_DELAY after a recovery has started the services, or at once if none is in progress.

    Services lack replicas throughout a recovery, so their alarm delay has already expired. Without this wait, they
    would raise alarms while they start.
    """
    if store.cluster is not None and is_isolated(store.cluster):
        await wait_while(store, is_isolated)
        await asyncio.sleep(ALARM_DELAY)
