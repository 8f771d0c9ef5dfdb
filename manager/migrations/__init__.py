"""Brings the stored objects of earlier releases up to date, so that no other code has to know their forms.

A new leader calls `migrate` before it starts any loop. Disks and backups of any age then have at least OLDEST_LEVEL,
and no code needs to check for a feature of that level or below.
"""

import asyncio
from functools import partial

from flota.manager.controllers.features import raise_level
from flota.manager.migrations.firewall_exemptions import record_exemptions
from flota.manager.migrations.slice_meaning import record_slice_meanings
from flota.manager.migrations.stack_records import adopt_revisions
from flota.manager.recovery.suspension import wait_while
from flota.manager.store import Store
from flota.rpc.errors import TurnedAway
from flota.specs.features import OLDEST_LEVEL
from flota.v1.objects_pb2 import Cluster

# Seconds for which a request waits for the migrations.
_TIMEOUT = 10.0


async def migrate(store: Store) -> None:
    """Idempotent. The level rises last, because the steps before it ask which level wrote the objects."""
    await adopt_revisions(store)
    await record_slice_meanings(store)
    await record_exemptions(store)
    if _is_old(store.cluster):
        await store.update(partial(raise_level, level=OLDEST_LEVEL))


async def until_migrated(store: Store) -> None:
    """Return when the leader may answer requests. Raises TurnedAway."""
    if not _is_old(store.cluster):
        return
    try:
        async with asyncio.timeout(_TIMEOUT):
            await wait_while(store, _is_old)
    except TimeoutError:
        raise TurnedAway("the leader is converting the data of an earlier release: try again in a moment") from None


def _is_old(cluster: Cluster | None) -> bool:
    return cluster is not None and cluster.feature_level < OLDEST_LEVEL
