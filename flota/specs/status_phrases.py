"""The phrases in a task's status that serve as codes, and the functions that read them. Pure.

As in Docker, a status has no code for its cause. Nodes and clients of other releases, and a worker that reads an
earlier one's journal, recognize these phrases, so they never change. The text around them may.

The status's fields cannot replace the phrases: an eviction has an exit code like a program's own exit, and a reboot
sets `lost` like an expired lease. A new code for the scheduler's reasons would go stale, because a leader of an earlier
release rewrites the error and keeps unknown fields.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flota.v1.types_pb2 import TaskStatus

# Docker's phrases.
NON_ZERO_EXIT = "task: non-zero exit"
NO_SUITABLE_NODE = "no suitable node"
UNMET_CONSTRAINTS = "scheduling constraints not satisfied"
INSUFFICIENT_RESOURCES = "insufficient resources"

OOM_AT_LIMIT = "out of memory: its own limit"
OOM_ON_NODE = "out of memory: the node was full"
# The task's node, or the leader, has ended it for its lease.
LEASE_KILL_ERROR = "killed: its node could not renew its lease"
LEASE_LOSS_ERROR = "stopped: its node did not renew its lease"
AWAITS_HEALTH = "waiting for the first successful health check"
AWAITS_PORTS = "waiting until it listens on "


def is_own_exit(status: TaskStatus) -> bool:
    """Whether the program ended by itself with an error, and was not killed by its node."""
    return status.error.startswith(NON_ZERO_EXIT) and not status.container.oom_killed


def oom_cause(status: TaskStatus) -> str:
    """Return which memory limit the task has hit, or "" for none."""
    return next((phrase for phrase in (OOM_AT_LIMIT, OOM_ON_NODE) if phrase in status.error), "")


def has_lost_lease(status: TaskStatus) -> bool:
    """Whether the task was ended because its lease expired."""
    return status.error.startswith((LEASE_KILL_ERROR, LEASE_LOSS_ERROR))


def awaits_readiness(status: TaskStatus) -> bool:
    """Whether only the health check and the ports remain. For journals without `PreparedTask.post_start_done`."""
    return status.message.startswith((AWAITS_HEALTH, AWAITS_PORTS))


def awaits_volume_move(status: TaskStatus) -> bool:
    """Whether the scheduler waits for a volume to move. For clients that lack the leader's rollout."""
    from flota.v1.volume_moves import MOVES_TO

    return MOVES_TO in status.error


def has_unmet_constraints(status: TaskStatus) -> bool:
    """Whether the scheduler has excluded a node by the task's constraints."""
    return UNMET_CONSTRAINTS in status.error


def lacks_resources(status: TaskStatus) -> bool:
    """Whether the scheduler has excluded a node by the task's reservations."""
    return INSUFFICIENT_RESOURCES in status.error


def placement_failures(text: str) -> list[str]:
    """Return the scheduler's explanations that a text quotes."""
    return re.findall(rf"{NO_SUITABLE_NODE} \([^()]*\)", text)
