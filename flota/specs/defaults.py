"""Fills in Docker's defaults for fields of a service's spec that the user omitted. Pure.

As a result, a stored spec shows the effective values, and equivalent specs compare equal.
"""

import copy

from google.protobuf.duration_pb2 import Duration
from google.protobuf.unknown_fields import UnknownFieldSet

from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Placement, UpdateConfig

LOG_RETENTION_SECONDS = 7 * 86400
LOG_SPACE = 1 << 30
STOP_GRACE_SECONDS = 10
RESTART_DELAY_SECONDS = 5
MONITOR_SECONDS = 5
PARALLELISM = 1
# The fields of a service's spec that hold an UpdateConfig.
UPDATE_CONFIGS = ("update", "rollback")
# This default is not written into specs, because the effective deadline also includes the health check's start period.
UPDATE_DEADLINE_SECONDS = 600
# The mode of a service that a newer release created with a mode unknown here. Such a service is left unchanged.
UNKNOWN_MODE = "unknown"


def mode_of(spec: ServiceSpec) -> str:
    """Return replicated (the default), global, replicated_job, global_job, or UNKNOWN_MODE for a newer
    release's mode.
    """
    mode = spec.WhichOneof("mode")
    if mode is not None:
        return mode
    return UNKNOWN_MODE if len(UnknownFieldSet(spec)) else "replicated"


def with_defaults(asked: ServiceSpec) -> ServiceSpec:
    """A copy of `asked` with the defaults written out."""
    spec = copy.deepcopy(asked)
    mode = mode_of(spec)
    if mode == "replicated":
        spec.replicated.replicas = spec.replicated.replicas if spec.replicated.HasField("replicas") else 1
        _fill_update(spec, "update")
        _fill_update(spec, "rollback")
    elif mode == "global":
        _fill_update(spec, "update")
        _fill_update(spec, "rollback")
    elif mode == "replicated_job":
        job = spec.replicated_job
        job.total_completions = job.total_completions or job.max_concurrent or 1
        job.max_concurrent = min(job.max_concurrent or job.total_completions, job.total_completions)
    _fill_duration(spec.task.restart, "delay", RESTART_DELAY_SECONDS)
    _fill_duration(spec.task.container, "stop_grace_period", STOP_GRACE_SECONDS)
    if spec.task.placement == Placement():
        # An empty Placement, as an empty constraint list produces, means the same as no Placement.
        spec.task.ClearField("placement")
    return spec


def omits_defaults(spec: ServiceSpec) -> bool:
    """Whether the spec is as a user wrote it. A stored spec that a client sends back has all its durations."""
    has_monitors = spec.update.HasField("monitor") and spec.rollback.HasField("monitor")
    has_delays = spec.task.restart.HasField("delay") and spec.task.container.HasField("stop_grace_period")
    return not (has_monitors and has_delays)


def _fill_update(spec: ServiceSpec, word: str) -> None:
    config: UpdateConfig = getattr(spec, word)
    if not spec.HasField(word):  # type: ignore[arg-type]
        config.parallelism = PARALLELISM
    _fill_duration(config, "monitor", MONITOR_SECONDS)


def _fill_duration(message: object, field: str, seconds: int) -> None:
    if not message.HasField(field):  # type: ignore[attr-defined]
        getattr(message, field).CopyFrom(Duration(seconds=seconds))
