"""What a service's page says of its spec, its last crash and its canary. Pure."""

from __future__ import annotations

import re
import shlex
import signal
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from flota.client.formatting import seconds_of
from flota.client.summaries import display_name
from flota.dashboard.charts import size
from flota.specs.docker_api.values import word
from flota.v1.objects_pb2 import Service, Task
from flota.v1.releases_pb2 import Gate, RequestCounts
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.task_states import is_one_off, is_release
from flota.v1.types_pb2 import Mount, Resources, TaskState

# Values that a glance at the screen should not reveal: by the variable's name, or a URL with a password.
_CONFIDENTIAL = re.compile(r"^[^=]*(pass|secret|token|key|credential)|://[^/@\s]*:[^/@\s]*@", re.IGNORECASE)


class Variable(NamedTuple):
    """Of the environment; a `folded` value is shown after a click."""

    name: str
    value: str
    folded: bool


def environment(spec: ServiceSpec) -> list[Variable]:
    """In the spec's order."""
    return [
        Variable(line.partition("=")[0], line.partition("=")[2], bool(_CONFIDENTIAL.search(line)))
        for line in spec.task.container.env
    ]


def command(spec: ServiceSpec) -> str:
    """Entrypoint and arguments, as a shell would take them; empty for the image's own."""
    return shlex.join([*spec.task.container.command, *spec.task.container.args])


def limits(spec: ServiceSpec) -> list[tuple[str, str]]:
    """Limits, also when there are none, and reservations."""
    resources = spec.task.resources
    most = _resources(resources.limits) + [f"{resources.pids_limit} processes"] * (resources.pids_limit > 0)
    reserved = _resources(resources.reservations)
    return [("Limits", ", ".join(most) or "none"), *([("Reserved", ", ".join(reserved))] if reserved else [])]


def _resources(resources: Resources) -> list[str]:
    cpus = [f"{resources.nano_cpus / 1e9:g} CPU"] if resources.nano_cpus else []
    return cpus + ([f"{size(resources.memory_bytes)} memory"] if resources.memory_bytes else [])


class MountLine(NamedTuple):
    """One mount."""

    kind: str
    source: str
    target: str
    read_only: bool


def mounts(spec: ServiceSpec) -> list[MountLine]:
    """In the spec's order."""
    return [
        MountLine(word(Mount.Type.Name(one.type), "TYPE_"), one.source, one.target, one.read_only)
        for one in spec.task.container.mounts
    ]


class Crash(NamedTuple):
    """The newest task that failed."""

    task_id: str
    name: str
    node_id: str
    at: float
    # Empty when no program ran.
    status: str
    error: str
    # Such tasks that are kept, this one too.
    count_of_failed: int


def last_crash(tasks: Iterable[Task], since: float, should_run: bool = False) -> Crash | None:
    """Of those that failed after `since`. If replicas `should_run` on, their exit with status 0 counts too."""
    states = {TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED}

    def has_failed(task: Task) -> bool:
        is_complete = task.status.state == TaskState.TASK_STATE_COMPLETE
        has_ended = task.status.state in states or (is_complete and should_run and not is_release(task))
        # The status of `flota run` is its user's business.
        return has_ended and not is_one_off(task)

    failed = [task for task in tasks if has_failed(task) and seconds_of(task.status.timestamp) > since]
    if not failed:
        return None
    task = max(failed, key=lambda one: seconds_of(one.status.timestamp))
    name = display_name(task) if task.slot else task.service_annotations.name
    at, status = seconds_of(task.status.timestamp), _exit_status(task.status.container.exit_code)
    status = "exit status 0" if task.status.state == TaskState.TASK_STATE_COMPLETE else status
    return Crash(task.id, name, task.node_id, at, status, task.status.error or task.status.message, len(failed))


def _exit_status(code: int) -> str:
    with suppress(ValueError):
        return f"exit status {code} ({signal.Signals(code - 128).name})"
    return f"exit status {code}" if code else ""


class Canary(NamedTuple):
    """A canary's step, and rows of a name with the new and the old version's figure."""

    percent: int
    step: int
    steps: int
    rows: list[tuple[str, str, str]]
    attempt: int


def canary(service: Service) -> Canary | None:
    """None unless one is under way."""
    gate = service.gate
    if gate.stage != Gate.STAGE_CANARY:
        return None
    rows = zip(("Requests", "Errors", "Latency"), figures(gate.canary), figures(gate.baseline), strict=True)
    steps = len(service.spec.canary.steps)
    return Canary(gate.percent, min(gate.step + 1, steps), steps, list(rows), gate.attempt)


def figures(counts: RequestCounts) -> tuple[str, str, str]:
    """Requests, errors and mean latency, for a table."""
    if not counts.requests:
        return "0", "–", "–"
    errors = f"{counts.errors:,} ({100 * counts.errors / counts.requests:.1f} %)" if counts.errors else "0"
    return f"{counts.requests:,}", errors, f"{1000 * counts.seconds / counts.requests:,.0f} ms"
