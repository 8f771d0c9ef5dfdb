"""Waits for the replicas that a drain has moved, or that were added during a paused update."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress

from flota.client.rollouts import watch_with_rollouts
from flota.client.watch import Selector, View
from flota.specs.rollout.shortfalls import shortfall_of
from flota.specs.rollout.slots import Slot, survey
from flota.specs.rollout.status import evaluate, is_about, monitor_time
from flota.specs.services.service_tasks import is_job
from flota.specs.services.task_warnings import about_closed_ports
from flota.terminal.output.screen import echo
from flota.terminal.session import Session
from flota.v1.objects_pb2 import Service, Task
from flota.v1.rollouts_pb2 import Rollout

# Seconds between checks, and for which ready tasks are watched at most.
_POLL_INTERVAL, _MAX_MONITOR_TIME = 0.5, 15.0


async def shortfalls(
    session: Session,
    service_ids: Collection[str],
    is_awaited: Callable[[Slot], bool],
    *,
    waits_if_blocked: bool = True,
    limit: float | None = None,
    stall_timeout: float | None = None,
    warns_of_ports: bool = False,
) -> list[str]:
    """Wait until the awaited slots are stable or have failed. Return a message for each unready service.

    The wait also ends after `limit` seconds, or after `stall_timeout` seconds without progress.
    """
    ids, messages = sorted(service_ids), list[str]()
    final_phases = {Rollout.PHASE_FAILED} if waits_if_blocked else {Rollout.PHASE_FAILED, Rollout.PHASE_BLOCKED}
    warnings: list[str] = []
    ready_since: dict[str, float] = {}
    progress_seen_at: dict[tuple[str, int], float] = {}

    def is_stalled(service: Service, tasks: list[Task], view: View, now: float) -> bool:
        if stall_timeout is None:
            return False
        rollout = view.rollouts.get(service.id)
        if rollout is None or not is_about(rollout, service):
            rollout = evaluate(service, tasks, view.nodes, None, now).rollout
        since = progress_seen_at.setdefault((service.id, rollout.last_progress_at.ToNanoseconds()), now)
        return not rollout.working and now >= since + rollout.expected_pause.seconds + stall_timeout

    def is_decided(view: View) -> bool:
        now, is_open = time.monotonic(), False
        messages.clear()
        warnings.clear()
        tasks = defaultdict[str, list[Task]](list)
        for task in view.tasks.values():
            tasks[task.service_id].append(task)
        for id, service in view.services.items():
            if not is_job(service) and (shortfall := shortfall_of(service, tasks[id], view.nodes, is_awaited)):
                messages.append(shortfall.message)
                ready_since.pop(id, None)
                is_open |= shortfall.phase not in final_phases and not is_stalled(service, tasks[id], view, now)
            else:
                is_open |= now < ready_since.setdefault(id, now) + min(monitor_time(service), _MAX_MONITOR_TIME)
                if warns_of_ports:
                    awaited = filter(is_awaited, survey(service, tasks[id], view.nodes).slots)
                    warnings.extend(map(str, about_closed_ports(service, awaited, view.nodes)))
        return not is_open

    selectors = [Selector(kind="service", ids=ids), Selector(kind="task", service_ids=ids), Selector(kind="node")]
    if ids:
        with suppress(TimeoutError):
            async with asyncio.timeout(limit):
                await watch_with_rollouts(session, selectors, ids, is_decided, lambda: _POLL_INTERVAL)
    for warning in warnings:
        echo(f"Warning: {warning}", err=True)
    return messages
