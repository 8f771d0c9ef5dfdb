"""The phrases of task statuses that several processes write or show, and the facts in a status. Pure.

Decisions use a status's fields. Only `placement_failures` reads its text.
The errors of calls have their codes in flota/specs/messages/error_reasons.py.
"""

import re
from typing import TYPE_CHECKING

from flota.specs.messages.diagnostics import Diagnostic

if TYPE_CHECKING:
    from collections.abc import Collection

    from flota.v1.objects_pb2 import Node, VolumeHome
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
DOWNLOADS_IMAGE = "downloading its image: "
# A task has bound an awaited port to an address that its clients cannot reach.
WRONG_ADDRESS = "instead of 0.0.0.0"
# The beginnings of the errors about a lack of space for a volume, and about a transfer that its receiver has ended.
NO_ROOM = "too little room"
RECEIVER_SAYS = "the receiver says"
# The beginning of the error of an image's build.
BUILD_FAILED = "the build failed: "


def causes_of(status: TaskStatus) -> Collection[TaskStatus.Cause.ValueType]:
    """Return the codes of the status's error. A status whose error was cleared has none."""
    return status.causes if status.error else ()


def diagnostic_of_status(status: TaskStatus) -> Diagnostic:
    """Return the status's error as a record."""
    return Diagnostic.read(status.diagnostic, status.error)


def download_in_words(download: TaskStatus.Download) -> str:
    """Return how much of an image has arrived, as in "2MB of 12MB"."""
    # `flota --help` imports this module, and must not load protobuf.
    from flota.specs.syntax.units import format_size

    if not download.total_bytes:
        return f"queued, {format_size(download.arrived_bytes)} of other images"
    return f"{format_size(download.arrived_bytes)} of {format_size(download.total_bytes)}"


def download_progress(status: TaskStatus) -> str:
    """Return how much of a preparing task's image has arrived; empty unless that is slow."""
    from flota.v1.types_pb2 import TaskState

    # A manager that ends the task keeps the rest of its status.
    is_downloading = status.HasField("download") and status.state == TaskState.TASK_STATE_PREPARING
    return download_in_words(status.download) if is_downloading else ""


def awaits_volume_move(status: TaskStatus) -> bool:
    """Whether the scheduler waits for a volume to move. For clients that lack the leader's rollout."""
    return status.CAUSE_VOLUME_MOVES in causes_of(status)


def is_full_holder(home: VolumeHome, holder: Node) -> bool:
    """Whether the volume's copies are behind because this node has no space for a sync cycle."""
    return bool(home.copy_trouble) and holder.id in home.full_node_ids


def placement_failures(text: str) -> list[str]:
    """Return the scheduler's explanations that a text quotes, so that a command prints each only once."""
    return re.findall(rf"{NO_SUITABLE_NODE} \([^()]*\)", text)
