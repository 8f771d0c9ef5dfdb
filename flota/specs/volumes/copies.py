"""What a mount says about copies of its volume and the lease of its writer. Pure; seconds.

See docs/reference/volume-copies.md.
"""

from collections.abc import Iterable

from google.protobuf.duration_pb2 import Duration

from flota.v1.types_pb2 import Mount, OnLoss

EVERY, PAUSE, LEASE = 30.0, 1.0, 20.0


def _seconds(duration: Duration) -> float:
    return duration.seconds + duration.nanos / 1e9


def is_copied(mount: Mount) -> bool:
    """Whether other nodes keep copies. `copies` counts the home too."""
    return mount.volume_copies > 1


def every(mount: Mount) -> float:
    """From the start of one round to that of the next."""
    return _seconds(mount.volume_copy_every) or EVERY


def pause(mount: Mount) -> float:
    """The longest freeze of the writer in a round."""
    return _seconds(mount.volume_copy_pause) or PAUSE


def _lease(mount: Mount) -> float:
    return _seconds(mount.volume_lease) or (LEASE if mount.volume_on_loss == OnLoss.ON_LOSS_COPY else 0.0)


def is_leased(mount: Mount) -> bool:
    """Whether a task with this mount runs only while it has a lease."""
    return _lease(mount) > 0


def lease_of(mounts: Iterable[Mount]) -> float:
    """How long a task with these mounts runs after its last request for a renewal that was granted; 0 = no lease."""
    return min(filter(None, map(_lease, mounts)), default=0.0)


def margin(lease: float) -> float:
    """How much longer the leader waits: a busy machine kills a little late. Releases have to agree on it."""
    return max(2.0, lease / 4)
