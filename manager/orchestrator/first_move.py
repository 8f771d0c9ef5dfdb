"""Delays a service's further moves until its first moved task has been ready for the monitor time. Pure.

Updates treat their first batch the same way. This module covers drains, evictions, reboots and rebalancing. The start
and end of a series of moves are not stored, so a successful move unblocks others only for a limited time. A later drain
must pass the check again.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

from flota.manager.orchestrator.restart import ended_by_itself, ran_for
from flota.manager.orchestrator.start_time import ran_since
from flota.manager.orchestrator.tasks import is_unschedulable, serves
from flota.specs.rollout.updates import monitor_of
from flota.v1.objects_pb2 import Service, Task
from flota.v1.task_states import is_wanted

# After one move succeeds, other moves may start without waiting for this many seconds plus the monitor time.
_PROOF_LASTS = 60.0


class Unproven(NamedTuple):
    """The slots that hold up a service's further moves, and the Unix time at which to check them again."""

    slots: frozenset[int] = frozenset()
    until: float = math.inf


def has_failed_move(service: Service, task: Task) -> bool:
    """Whether a moved task, or a retry after a failed move, terminated on its own within the monitor time."""
    is_early = ended_by_itself(task) and (ran_for(task) or 0.0) < monitor_of(service.spec.update)
    return (task.moves or task.failed_move) and is_early


def unproven_moves(service: Service, tasks: Iterable[Task], now: float) -> Unproven:
    """Return the slots whose moved task has not yet been ready for the monitor time.

    Return no slots if any moved task has recently passed that check. `tasks` are the slots' live tasks.
    """
    monitor = monitor_of(service.spec.update)
    slots, until = set(), math.inf
    for task in tasks if monitor else ():
        if not (task.moves or task.failed_move):
            continue
        if not serves(task):
            is_retry = task.failed_move and is_wanted(task) and not is_unschedulable(task)
            if is_retry or has_failed_move(service, task):
                slots.add(task.slot)
            continue
        proven_at = ran_since(task) + monitor
        expires_at = proven_at + monitor + _PROOF_LASTS
        if now >= expires_at:
            continue
        if now >= proven_at and not task.status.unready:
            return Unproven()
        slots.add(task.slot)
        until = min(until, proven_at if now < proven_at else expires_at)
    return Unproven(frozenset(slots), until)
