"""Rules of backup plans."""

from posixpath import normpath

from flota.specs.errors import SpecError, within
from flota.specs.syntax.units import NANO, format_duration, nanoseconds_of
from flota.specs.volumes.claims import claims_of
from flota.v1.specs_pb2 import BackupPlan, ServiceSpec
from flota.v1.types_pb2 import Mount

_MAX_PLANS = 32
_MAX_COMMAND = 8192
_MIN_PAUSE, _MAX_PAUSE = NANO // 100, 600 * NANO


def mount_of(plan: BackupPlan, spec: ServiceSpec) -> Mount | None:
    """The mount of the volume that the plan backs up."""
    mounts = claims_of(spec).volumes.mounts
    if plan.path:
        mounts = [mount for mount in mounts if normpath(mount.target) == normpath(plan.path)]
    return mounts[0] if len(mounts) == 1 else None


def are_one_set(plan: BackupPlan, other: BackupPlan) -> bool:
    """Whether two backup plans of a service run together, so that their volumes are saved in one pause of the task."""
    is_same = (plan.to, plan.schedule, plan.time_zone) == (other.to, other.schedule, other.time_zone)
    return is_same and not plan.live and not other.live


def check_backups(spec: ServiceSpec) -> None:
    """Check that each plan names a volume of the service and a target, and that no pair repeats. Raises SpecError."""
    if len(spec.backups) > _MAX_PLANS:
        raise SpecError.of("backups", "number of backups", len(spec.backups), f"at most {_MAX_PLANS} are allowed")
    seen = set()
    for index, plan in enumerate(spec.backups):
        with within("backups", index):
            if not plan.to:
                raise SpecError("", "a backup needs to=TARGET; `flota backup target ls` shows the targets")
            if (mount := mount_of(plan, spec)) is None:
                paths = ", ".join(one.target for one in claims_of(spec).volumes.mounts)
                allowed = f"named volumes are mounted at {paths}" if paths else "the service has no named volume"
                raise SpecError.of("path" if plan.path else "", "path of a backup", plan.path, allowed)
            if (mount.source, plan.to) in seen:
                raise SpecError.of("to", "target of a backup", plan.to, f"{mount.source} is backed up there already")
            seen.add((mount.source, plan.to))
            check_plan(plan)


def check_plan(plan: BackupPlan) -> None:
    """Validate the parts of a plan that do not depend on the service. Raises SpecError."""
    for key, schedule in (("schedule", plan.schedule), ("verify", plan.verify)):
        if schedule:
            # Imported lazily: workers import this module, but need no time zones.
            from flota.specs.services.cron import check_cron

            check_cron(schedule, plan.time_zone, key)
    if not plan.schedule:
        for field, value in plan.ListFields():
            if (field.name == "time_zone" and not plan.verify) or field.name.startswith("keep_"):
                name = f"{field.name.replace('_', '-')} of a backup"
                raise SpecError.of(field.name, name, value, "it applies to a schedule, and there is none")
    for key, name, command in (
        ("before", "command before a backup", plan.before),
        ("after", "command after a backup", plan.after),
        ("verify_command", "command of a restore test", plan.verify_command),
    ):
        if len(command) > _MAX_COMMAND or "\0" in command:
            allowed = f"at most {_MAX_COMMAND} characters, and no NUL"
            raise SpecError.of(key, name, command[:40], allowed)
    if plan.HasField("pause"):
        pause = nanoseconds_of(plan.pause)
        if plan.live or not _MIN_PAUSE <= pause <= _MAX_PAUSE:
            allowed = "a live backup pauses nothing" if plan.live else "10ms to 10m are allowed"
            raise SpecError.of("pause", "pause of a backup", format_duration(pause), allowed)
