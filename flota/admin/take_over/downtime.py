"""The expected downtime of a take-over: the last copy, and the wait for health checks. Pure."""

from collections.abc import Iterator, Sequence
from posixpath import normpath

from flota.admin.take_over.facts import Facts, Pass, containers_of, key_of
from flota.admin.take_over.mounts import Data
from flota.specs.syntax.units import format_size
from flota.specs.volumes.claims import claims_of, keeps_writes
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount

# Docker's defaults, in nanoseconds.
_INTERVAL = 30 * 10**9
_START_INTERVAL = 5 * 10**9
# A node tries the check of any starting task after this time.
_LONGEST_WAIT = 60 * 10**9


def continues_on_data(spec: ServiceSpec, facts: Facts, data: Data) -> bool:
    """Whether the service replaces a container that has run, and gets no volume that it might initialize."""
    ran = {former.id for former in facts.journal.containers if former.was_running} if facts.journal else set()
    has_run = any(container.is_running or container.id in ran for container in containers_of(spec, facts))
    written = claims_of(spec).written.mounts
    return has_run and not any(mount.source in data.new for mount in written)


def downtime_lines(facts: Facts, data: Data) -> Iterator[str]:
    passes = [facts.passes[source] for source in data.copies.values() if source in facts.passes]
    copy_seconds = sum(measured.seconds for measured in passes)
    waits = {spec.annotations.name: _first_check_seconds(spec, facts, data) for spec in facts.stack.services}
    # A stack lists each service after its dependencies.
    ready: dict[str, float] = {}
    for spec in facts.stack.services:
        begins = max((ready.get(dependency.service, 0) for dependency in spec.depends_on), default=0)
        ready[spec.annotations.name] = begins + waits[spec.annotations.name]
    total = copy_seconds + max(ready.values(), default=0)
    yield expected_line(total)
    if passes:
        yield copy_line(passes)
    for spec in facts.stack.services:
        if seconds := waits[spec.annotations.name]:
            yield (
                f"  {seconds:g} s until the first health check of {key_of(spec, facts.stack)}; "
                "healthcheck.start_period and start_interval set that time"
            )


def expected_line(seconds: float) -> str:
    return f"Expected downtime: {_about(seconds)}, plus the time that the containers take to stop and start."


def copy_line(passes: Sequence[Pass]) -> str:
    seconds = sum(measured.seconds for measured in passes)
    changed = format_size(sum(measured.changed_bytes for measured in passes))
    return f"  {_about(seconds)} for the last copy, measured on the {changed} of files that change"


def _about(seconds: float) -> str:
    return f"about {seconds:.0f} s" if seconds >= 1 else "under 1 s"


def _first_check_seconds(spec: ServiceSpec, facts: Facts, data: Data) -> float:
    """Return the time until the first health check; 0 without a check, or if the node will check early."""
    image = facts.images.get(spec.annotations.name)
    config = facts.image_configs.get(image.id, {}) if image else {}
    of_image = config.get("Healthcheck") or {}
    own = spec.task.container.healthcheck
    is_over_network = bool(own.http or own.tcp)
    if not is_over_network and list(own.test or of_image.get("Test") or ()) in ([], ["NONE"]):
        return 0
    start_interval = own.start_interval.ToNanoseconds() or of_image.get("StartInterval")
    targets = {normpath(mount.target) for mount in spec.task.container.mounts if mount.type != Mount.TYPE_TMPFS}
    has_image_volumes = targets.issuperset(map(normpath, config.get("Volumes") or ()))
    has_data = has_image_volumes and continues_on_data(spec, facts, data) and not _has_empty_mount(spec, facts, data)
    if not start_interval and (is_over_network or has_data):
        return 0
    if own.start_period.ToNanoseconds() or of_image.get("StartPeriod"):
        return (start_interval or _START_INTERVAL) / 1e9
    interval = own.interval.ToNanoseconds() or of_image.get("Interval") or _INTERVAL
    return (interval if start_interval else min(interval, _LONGEST_WAIT)) / 1e9


def _has_empty_mount(spec: ServiceSpec, facts: Facts, data: Data) -> bool:
    for mount in spec.task.container.mounts:
        if mount.type == Mount.TYPE_VOLUME and not mount.source and not mount.read_only:
            return True
        path = mount.source if mount.type == Mount.TYPE_BIND else data.copies.get(mount.source)
        size = facts.size_of(path or "")
        if path and keeps_writes(mount) and size.is_folder and not (size.has_files or size.bytes):
            return True
    return False
