"""Validation of a mount's copies and lease."""

from flota.specs.errors import SpecError, within
from flota.specs.rules.names import check_duration
from flota.specs.syntax.units import NANO, format_duration, nanoseconds_of
from flota.specs.volumes.claims import claims_in
from flota.specs.volumes.copies import every, is_copied, is_leased, pause
from flota.specs.volumes.writers import is_only_writer
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, OnLoss

MAX_COPIES = 5
# The field, its key, and its minimum and maximum in nanoseconds.
_DURATIONS = (
    ("volume_copy_every", "every", NANO, 24 * 3600 * NANO),
    ("volume_copy_pause", "pause", NANO // 100, 60 * NANO),
    ("volume_lease", "lease", 5 * NANO, 3600 * NANO),
)


def check_copies(mount: Mount) -> None:
    """Validate one mount's copy and lease settings. Raises SpecError."""
    for field, key, least, most in _DURATIONS:
        if mount.HasField(field):  # type: ignore[arg-type]
            check_duration(field, key, getattr(mount, field))
            if not least <= (value := nanoseconds_of(getattr(mount, field))) <= most:
                allowed = f"{key} may be from {format_duration(least)} to {format_duration(most)}"
                raise SpecError.of(field, key, format_duration(value), allowed)
    if mount.volume_copies > MAX_COPIES:
        allowed = f"copies may be from 1 to {MAX_COPIES}, the home included"
        raise SpecError.of("volume_copies", "copies", mount.volume_copies, allowed)
    if fault := _contradiction(mount):
        raise SpecError("volume_copies", f"mount {mount.target}: {fault}")


def _contradiction(mount: Mount) -> str:
    if not is_copied(mount):
        if mount.HasField("volume_copy_every") or mount.HasField("volume_copy_pause"):
            return "every and pause need copies=2 or more"
        if mount.volume_on_loss == OnLoss.ON_LOSS_COPY:
            return "on-loss=copy needs copies=2 or more"
        if not is_leased(mount):
            return ""
    key = "copies" if is_copied(mount) else "lease"
    if mount.read_only or not claims_in([mount]).volumes:
        return f"{key} needs a writable volume whose name is the same for replacement tasks"
    if mount.volume_on_loss == OnLoss.ON_LOSS_EMPTY:
        return f"on-loss=empty contradicts {key}"
    if is_copied(mount) and mount.volume_driver.options:
        return "a volume with driver options is not copied; on shared storage use lease=20s"
    return ""


def check_copied_volumes(spec: ServiceSpec) -> None:
    """Check that a service's mounts have compatible copy settings. Raises SpecError.

    A service's copied volumes are synced in one cycle and fail over together.
    """
    mounts = spec.task.container.mounts
    first = next(filter(is_copied, mounts), None)
    for index, mount in enumerate(mounts):
        if fault := _misfit(spec, mount, first):
            with within("task", "container", "mounts", index):
                raise SpecError("volume_copies", f"mount {mount.target}: {fault}")


def _misfit(spec: ServiceSpec, mount: Mount, first: Mount | None) -> str:
    if (is_copied(mount) or is_leased(mount)) and not is_only_writer(spec, mount):
        return "copies and leases need one writer: a single replica, or {{.Task.Slot}} in the volume's name"
    if first is None:
        return ""
    if is_copied(mount):
        if _schedule(mount) != _schedule(first):
            return f"copies, every, pause and on-loss must be those of {first.target}: both are copied together"
        return ""
    copied = {one.source for one in spec.task.container.mounts if is_copied(one)}
    is_local = bool(claims_in([mount]).volumes) and not mount.volume_driver.options and not is_leased(mount)
    stays = is_local and is_only_writer(spec, mount) and mount.volume_on_loss != OnLoss.ON_LOSS_EMPTY
    if stays and mount.source not in copied and first.volume_on_loss == OnLoss.ON_LOSS_COPY:
        return f"it would keep the task from the copy of {first.target}: give it the same copies, or on-loss=empty"
    return ""


def _schedule(mount: Mount) -> tuple[int, float, float, bool]:
    return mount.volume_copies, every(mount), pause(mount), mount.volume_on_loss == OnLoss.ON_LOSS_COPY
