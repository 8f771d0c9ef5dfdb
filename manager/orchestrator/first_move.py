"""A service's first move has to be ready for the monitor time before its other moves begin. Pure.

This is the rule of an update's first batch, for drains, evictions, reboots and rebalancing. Moves have no stored
beginning or end, so a moved task counts as proof only for a limited time: a later drain needs a proof of its own.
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

# Seconds for which a proof lasts, in addition to the monitor time that the next moved task needs to renew it.
_PROOF_LASTS = 60.0


class Unproven(NamedTuple):
    """The slots that hold up a service's further moves, and the Unix time at which to check them again."""

    slots: frozenset[int] = frozenset()
    until: float = math.inf


def has_failed_move(service: Service, task: Task) -> bool:
    """Whether the task has ended within the monitor time, and no task has lasted in its slot since a move."""
    is_early = ended_by_itself(task) and (ran_for(task) or 0.0) < monitor_of(service.spec.update)
    return (task.moves or task.failed_move) and is_early


def unproven_moves(service: Service, tasks: Iterable[Task], now: float) -> Unproven:
    """The moved slots that have yet to last; none if another has just done so. `tasks` are those that fill slots."""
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
