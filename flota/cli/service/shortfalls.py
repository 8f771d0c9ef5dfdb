"""Waits for the replicas that a drain has moved, or that were added during a paused update."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress

from flota.cli.session import Session
from flota.client.watch import Selector, View, watch_until
from flota.specs.defaults import UPDATE_DEADLINE_SECONDS
from flota.specs.rollout.shortfalls import shortfall_of
from flota.specs.rollout.slots import Slot
from flota.specs.rollout.status import monitor_time
from flota.specs.services.service_tasks import is_job
from flota.v1.objects_pb2 import Task

# Seconds between checks, and for which ready tasks are watched at most.
_POLL_INTERVAL, _MAX_MONITOR_TIME = 0.5, 15.0


async def shortfalls(
    session: Session, service_ids: Collection[str], is_awaited: Callable[[Slot], bool], limit: float | None
) -> list[str]:
    """Wait until the awaited slots are stable, blocked or have failed. Return a message for each unready service."""
    ids, messages = sorted(service_ids), list[str]()
    ready_since: dict[str, float] = {}

    def is_decided(view: View) -> bool:
        now, is_open = time.monotonic(), False
        messages.clear()
        tasks = defaultdict[str, list[Task]](list)
        for task in view.tasks.values():
            tasks[task.service_id].append(task)
        for id, service in view.services.items():
            if not is_job(service) and (shortfall := shortfall_of(service, tasks[id], view.nodes, is_awaited)):
                messages.append(shortfall.message)
                ready_since.pop(id, None)
                is_open |= shortfall.is_progressing
            else:
                is_open |= now < ready_since.setdefault(id, now) + min(monitor_time(service), _MAX_MONITOR_TIME)
        return not is_open

    selectors = [Selector(kind="service", ids=ids), Selector(kind="task", service_ids=ids), Selector(kind="node")]
    if ids:
        with suppress(TimeoutError):
            async with asyncio.timeout(UPDATE_DEADLINE_SECONDS if limit is None else max(limit, _POLL_INTERVAL)):
                await watch_until(session, selectors, is_decided, lambda: _POLL_INTERVAL)
    return messages
