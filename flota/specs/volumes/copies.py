"""Reads a mount's settings for volume copies and the writer's lease. Pure. All times are in seconds.

See docs/reference/volume-copies.md.
"""

from collections.abc import Iterable

from google.protobuf.duration_pb2 import Duration

from flota.v1.types_pb2 import Mount, OnLoss

EVERY, PAUSE, LEASE = 30.0, 1.0, 20.0


def _seconds(duration: Duration) -> float:
    return duration.seconds + duration.nanos / 1e9


def is_copied(mount: Mount) -> bool:
    """Whether other nodes keep copies of the volume. `copies` includes the original on the home node."""
    return mount.volume_copies > 1


def every(mount: Mount) -> float:
    """The interval between the starts of two sync cycles."""
    return _seconds(mount.volume_copy_every) or EVERY


def pause(mount: Mount) -> float:
    """The longest time that the writer is frozen in one sync cycle."""
    return _seconds(mount.volume_copy_pause) or PAUSE


def _lease(mount: Mount) -> float:
    return _seconds(mount.volume_lease) or (LEASE if mount.volume_on_loss == OnLoss.ON_LOSS_COPY else 0.0)


def is_leased(mount: Mount) -> bool:
    """Whether a task with this mount runs only while it has a lease."""
    return _lease(mount) > 0


def lease_of(mounts: Iterable[Mount]) -> float:
    """How long a task with these mounts may run after it sent its last granted renewal request. 0 means no lease."""
    return min(filter(None, map(_lease, mounts)), default=0.0)


def margin(lease: float) -> float:
    """The extra time that the leader waits after a lease expires, because a busy node kills the task slightly late.

    All releases must use the same value.
    """
    return max(2.0, lease / 4)
