"""Asks nodes to confirm that tasks are still running before a waiting client is told of success.

See manager/reports/confirmations.py.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress

from flota.manager.operations.changes import Group, commit
from flota.manager.reports.confirmations import asked, is_asked, is_confirmed
from flota.manager.store import Store, WatchClosed
from flota.rpc.errors import Unavailable
from flota.specs.rollout.lifecycle import is_started_and_wanted
from flota.v1.objects_pb2 import Task

# Seconds to wait for the nodes after the last confirmation request.
_TIMEOUT = 5.0
# To keep a large service from blocking the event loop, each iteration sends at most _BATCH_SIZE requests. It then
# sleeps _REST_PER_TASK seconds per unconfirmed task.
_BATCH_SIZE, _REST_PER_TASK = 300, 0.0001


async def unconfirmed(store: Store, task_ids: Sequence[str], now: float) -> list[str]:
    """Return the tasks that their nodes have not confirmed as running since `now`.

    Each returned task has stopped or still has a pending request. Raises Unavailable if the requests cannot be stored.
    """
    loop, waiting = asyncio.get_running_loop(), list(dict.fromkeys(task_ids))
    deadline = loop.time() + _TIMEOUT
    while True:
        with suppress(WatchClosed), store.watch("task") as changes:
            tasks = [task for task in _running(store, waiting) if not is_confirmed(task, now, store)]
            waiting = [task.id for task in tasks]
            if to_ask := [task for task in tasks if not is_asked(task)][:_BATCH_SIZE]:
                _, failed = await commit(store, [Group(task.id, update=[asked(task, now)]) for task in to_ask])
                if failed:
                    raise Unavailable("the leader cannot store its questions to the nodes")
                deadline = loop.time() + _TIMEOUT
            elif waiting and loop.time() < deadline:
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await changes.next()
            else:
                confirmed = {task.id for task in _running(store, task_ids)}.difference(waiting)
                return [id for id in task_ids if id not in confirmed]
        await asyncio.sleep(_REST_PER_TASK * len(waiting))


def _running(store: Store, task_ids: Iterable[str]) -> list[Task]:
    return [task for id in task_ids if (task := store.tasks.get(id)) is not None and is_started_and_wanted(task)]
