"""The cluster's feature level: what all managers understand, and when the leader raises it.

During an upgrade managers of two releases share one log. Data that an older release would not understand may be written
only when no such manager is left. Each release has a level, and managers tell theirs when they open a stream to each
other. The leader raises the cluster's level to the lowest of them when it has heard from all for ten minutes; until
then one can go back to the older release. The level never falls, and a manager with a lower one cannot join.
docs/internals/releases.md says how to add something that needs a level.
"""

import asyncio
import copy
from collections.abc import Callable, Iterable

import structlog

from flota.manager.raft.interface import MemberStatus
from flota.manager.store import Store, Transaction
from flota.rpc.errors import FlotaError
from flota.v1.features import LEVEL

_log = structlog.get_logger("features")
_EVERY = 1.0
# Seconds in which operators can try a release before the way back is closed.
WAY_BACK = 600.0


def common_level(members: Iterable[MemberStatus], level_of: Callable[[int], int], own_node_id: str) -> int:
    """The level that all members have; 0 while one of them cannot be asked. Pure."""
    levels = [
        LEVEL if member.node_id == own_node_id else level_of(member.raft_id) if member.reachable else 0
        for member in members
    ]
    return min(levels, default=0)


class Features:
    """A loop of the leader."""

    name = "features"

    def __init__(
        self, store: Store, members: Callable[[], list[MemberStatus]], level_of: Callable[[int], int], own_node_id: str
    ) -> None:
        """`level_of` a member, by its Raft id, as it told us."""
        self._store, self._members, self._level_of, self._own = store, members, level_of, own_node_id

    async def run(self) -> None:
        """Runs until cancelled."""
        clock = asyncio.get_running_loop().time
        seen, since = 0, clock()
        while True:
            level = common_level(self._members(), self._level_of, self._own)
            if level != seen:
                seen, since = level, clock()
            cluster = self._store.cluster
            if cluster is not None and cluster.feature_level < level and clock() - since >= WAY_BACK:
                try:
                    await self._store.update(lambda tx, level=level: raise_level(tx, level))  # type: ignore[misc]
                    _log.info("all managers have this feature level", level=level)
                except FlotaError as error:
                    _log.info("the feature level cannot be raised yet", reason=str(error))
            await asyncio.sleep(_EVERY)


def raise_level(tx: Transaction, level: int) -> None:
    """From now on, what needs this level may be written."""
    cluster = next(iter(tx.clusters), None)
    if cluster is not None and cluster.feature_level < level:
        changed = copy.deepcopy(cluster)
        changed.feature_level = level
        tx.update(changed)
