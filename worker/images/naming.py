"""Dates the names of images. The dates order the images of one name, so they must rise even if a clock was set back."""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from flota.base.wall_time import wall_time
from flota.worker.images.index import Index

if TYPE_CHECKING:
    from flota.worker.images.peer_transfer.fetching import OtherNodes

# Seconds. A build or load also works without a leader.
_LEADER_TIMEOUT = 2.0
_TICK = 0.001
# The year 2286. Another node may report a date that has no successor in a Timestamp.
_MAX_DATE = 1e10


async def next_dates(tags: Collection[str], index: Index, nodes: "OtherNodes | None") -> dict[str, float]:
    """For each tag the present, or a moment after its latest date that this node or the leader knows."""
    latest = {tag: max((image.named.get(tag, 0.0) for image in index.images.values()), default=0.0) for tag in tags}
    with suppress(TimeoutError):
        async with asyncio.timeout(_LEADER_TIMEOUT):
            for tag in tags:
                if nodes is not None and (found := await nodes.find(tag)) is not None:
                    latest[tag] = max(latest[tag], min(found.named_at.ToNanoseconds() / 1e9, _MAX_DATE))
    return {tag: max(wall_time(), date + _TICK) for tag, date in latest.items()}
