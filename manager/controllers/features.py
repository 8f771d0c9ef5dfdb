"""The cluster's feature level, which all managers support, and the loop that raises it.

During an upgrade, managers of two releases share one log. Data that an older release would not understand may be
written only when no such manager is left. Each release has a level, which managers exchange when they open a stream to
each other. The leader raises the cluster's level to the lowest of them once all have been reachable for ten minutes.
Until then, a downgrade is possible. The level never falls, and a manager with a lower level cannot join.
docs/internals/releases.md explains how to add a feature that needs a level.
"""

import asyncio
import copy
from collections.abc import Callable, Iterable

import structlog

from flota.base.timer_alignment import aligned
from flota.manager.raft.interface import MemberStatus
from flota.manager.store import Store, Transaction
from flota.rpc.errors import FlotaError
from flota.specs.features import LEVEL

_log = structlog.get_logger("features")
_EVERY = 1.0
# Seconds during which operators can try a release and still downgrade.
WAY_BACK = 600.0


def common_level(members: Iterable[MemberStatus], level_of: Callable[[int], int], own_node_id: str) -> int:
    """Return the lowest level of all members, or 0 while any is unreachable. Pure."""
    levels = [
        LEVEL if member.node_id == own_node_id else level_of(member.raft_id) if member.reachable else 0
        for member in members
    ]
    return min(levels, default=0)


class Features:
    """The control loop that raises the feature level. Runs on the leader."""

    name = "features"

    def __init__(
        self, store: Store, members: Callable[[], list[MemberStatus]], level_of: Callable[[int], int], own_node_id: str
    ) -> None:
        """`level_of` returns the level that a member reported, given its Raft id."""
        self._store, self._members, self._level_of, self._own = store, members, level_of, own_node_id

    async def run(self) -> None:
        """Runs until cancelled."""
        clock = asyncio.get_running_loop().time
        seen, since = 0, clock()
        while self._store.cluster is None or self._store.cluster.feature_level < LEVEL:
            level = common_level(self._members(), self._level_of, self._own)
            if level != seen:
                seen, since = level, clock()
            cluster = self._store.cluster
            if cluster is not None and cluster.feature_level < level and clock() - since >= WAY_BACK:
                try:
                    await self._store.update(lambda tx, level=level: raise_level(tx, level))  # type: ignore[misc]
                    _log.info("all managers have this feature level", feature_level=level)
                except FlotaError as error:
                    _log.info("the feature level cannot be raised yet", reason=str(error))
            await asyncio.sleep(aligned(_EVERY))
        # This manager supports no higher level.
        await asyncio.Event().wait()


def raise_level(tx: Transaction, level: int) -> None:
    """Raise the cluster's feature level, which allows writing data that needs it."""
    cluster = tx.cluster
    if cluster is not None and cluster.feature_level < level:
        changed = copy.deepcopy(cluster)
        changed.feature_level = level
        tx.update(changed)
