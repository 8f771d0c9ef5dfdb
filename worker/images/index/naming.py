"""Assigns a timestamp each time an image is tagged.

The timestamps decide which image of a tag is the newest, so they must increase even if a clock is set back.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from flota.base.wall_time import wall_time
from flota.worker.images.index.index import Index

if TYPE_CHECKING:
    from flota.worker.images.peer_transfer.fetching import OtherNodes

# In seconds. The timeout is short, because a build or load must also work without a leader.
_LEADER_TIMEOUT = 2.0
_TICK = 0.001
# The year 2286. Another node may report a date so large that a Timestamp cannot represent a later one.
_MAX_DATE = 1e10


async def next_dates(tags: Collection[str], index: Index, nodes: OtherNodes | None) -> dict[str, float]:
    """Return a date for each tag: now, or just after the tag's latest date known to this node or the leader."""
    latest = {tag: max((image.named.get(tag, 0.0) for image in index.images.values()), default=0.0) for tag in tags}
    with suppress(TimeoutError):
        async with asyncio.timeout(_LEADER_TIMEOUT):
            for tag in tags:
                if nodes is not None and (found := await nodes.find(tag)) is not None:
                    latest[tag] = max(latest[tag], min(found.named_at.ToNanoseconds() / 1e9, _MAX_DATE))
    return {tag: max(wall_time(), date + _TICK) for tag, date in latest.items()}
