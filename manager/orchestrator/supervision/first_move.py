"""Delays a service's further moves until its first moved task has been ready for the monitor time. Pure.

Updates treat their first batch the same way. This module covers drains, evictions, reboots and rebalancing. The start
and end of a series of moves are not stored, so a successful move unblocks others only for a limited time. A later drain
must pass the check again.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

from flota.specs.rollout.lifecycle import is_unschedulable
from flota.specs.rollout.monitoring import Result, monitor
from flota.specs.rollout.updates import monitor_of
from flota.specs.task_states import is_wanted
from flota.v1.objects_pb2 import Service, Task

# After one move succeeds, other moves may start without waiting for this many seconds plus the monitor time.
_SUCCESS_VALID_SECONDS = 60.0


class Unproven(NamedTuple):
    """The slots that hold up a service's further moves, and the Unix time at which to check them again."""

    slots: frozenset[int] = frozenset()
    until: float = math.inf


def has_failed_move(service: Service, task: Task) -> bool:
    """Whether a moved task, or a retry after a failed move, has failed within the monitor time."""
    period = monitor_of(service.spec.update)
    return (task.moves or task.failed_move) and period > 0 and monitor(task, period, 0.0).result is Result.FAILED


def unproven_moves(service: Service, tasks: Iterable[Task], now: float) -> Unproven:
    """Return the slots whose moved task has not yet been ready for the monitor time.

    Return no slots if any moved task has recently passed that check. `tasks` are the slots' live tasks.
    """
    period = monitor_of(service.spec.update)
    slots, until = set(), math.inf
    for task in tasks if period else ():
        if not (task.moves or task.failed_move):
            continue
        observation = monitor(task, period, now)
        match observation.result:
            case Result.PASSED if observation.until <= now < observation.until + period + _SUCCESS_VALID_SECONDS:
                return Unproven()
            case Result.WATCHING | Result.FAILED:
                slots.add(task.slot)
                until = min(until, observation.until)
            case Result.UNKNOWN if task.failed_move and is_wanted(task) and not is_unschedulable(task):
                slots.add(task.slot)
    return Unproven(frozenset(slots), until)
