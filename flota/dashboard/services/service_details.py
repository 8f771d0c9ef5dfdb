"""View models for a service's page: its spec, its last crash and its canary. Pure."""

import copy
import re
import shlex
import signal
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from flota.client.text.formatting import seconds_of
from flota.client.text.summaries import display_name
from flota.dashboard.access.rights import Rights
from flota.dashboard.rendering.charts import size
from flota.specs.access.ownership import STACK
from flota.specs.access.passwords import MASK
from flota.specs.docker_api.values import word
from flota.specs.task_states import is_one_off, is_release
from flota.specs.volumes.missing_source import SOCKET_CONTROL, has_docker_socket
from flota.stacks.hidden_values import hide_values
from flota.v1.objects_pb2 import Service, Task
from flota.v1.releases_pb2 import Gate, RequestCounts
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import Mount, Resources, TaskState

# Variables that are hidden until clicked: those with a sensitive name, or with a URL that contains a password.
_CONFIDENTIAL = re.compile(r"^[^=]*(pass|secret|token|key|credential)|://[^/@\s]*:[^/@\s]*@", re.IGNORECASE)


class Variable(NamedTuple):
    """An environment variable. A `folded` value is hidden until clicked."""

    name: str
    value: str
    folded: bool


def environment(spec: ServiceSpec, rights: Rights) -> list[Variable]:
    """Return the variables of a spec that was read with root's rights, as the user may see them."""
    shown = copy.deepcopy(spec)
    hide_values(shown, rights.change)
    variables = []
    for line in shown.task.container.env:
        name, _, value = line.partition("=")
        variables.append(Variable(name, value, value != MASK and bool(_CONFIDENTIAL.search(line))))
    return variables


def command(spec: ServiceSpec, rights: Rights) -> str:
    """Return the entrypoint and arguments in shell syntax; empty if the spec uses the image's defaults."""
    words = [*spec.task.container.command, *spec.task.container.args]
    return MASK if words and not rights.change(spec.annotations.labels.get(STACK, "")) else shlex.join(words)


def limits(spec: ServiceSpec) -> list[tuple[str, str]]:
    """Return table rows for the resource limits (always) and the reservations (if any)."""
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

    @property
    def warning(self) -> str:
        return f"The API socket {SOCKET_CONTROL}." if has_docker_socket(self.source) else ""


def mounts(spec: ServiceSpec) -> list[MountLine]:
    """Return the mounts in the spec's order."""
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
    # The exit status as text; empty if the process never started.
    status: str
    error: str
    # The number of failed tasks in the task history, including this one.
    count_of_failed: int


def last_crash(tasks: Iterable[Task], since: float, should_run: bool = False) -> Crash | None:
    """Return the newest task that failed after `since`. With `should_run`, exit status 0 also counts as a failure."""
    states = {TaskState.TASK_STATE_FAILED, TaskState.TASK_STATE_REJECTED}

    def has_failed(task: Task) -> bool:
        is_complete = task.status.state == TaskState.TASK_STATE_COMPLETE
        has_ended = task.status.state in states or (is_complete and should_run and not is_release(task))
        # A one-off task (`flota run`) is not a crash of the service. Its caller gets the exit status.
        return has_ended and not is_one_off(task)

    failed = [task for task in tasks if has_failed(task) and seconds_of(task.status.timestamp) > since]
    if not failed:
        return None
    task = max(failed, key=lambda one: seconds_of(one.status.timestamp))
    name = display_name(task) if task.slot else task.service_annotations.name
    at, status = seconds_of(task.status.timestamp), _exit_status(task.status.container.exit_code)
    status = "exit code 0" if task.status.state == TaskState.TASK_STATE_COMPLETE else status
    return Crash(task.id, name, task.node_id, at, status, task.status.error or task.status.message, len(failed))


def _exit_status(code: int) -> str:
    with suppress(ValueError):
        return f"exit code {code} ({signal.Signals(code - 128).name})"
    return f"exit code {code}" if code else ""


class Canary(NamedTuple):
    """A canary's progress. Each row holds a metric's name and its values for the new and the old version."""

    percent: int
    step: int
    steps: int
    rows: list[tuple[str, str, str]]
    attempt: int


def canary(service: Service) -> Canary | None:
    """Return the service's canary, or None if none is in progress."""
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
