"""Diagnostics for a failed test's report: the daemons' logs, and the state of machines and tasks.

A rare failure can only be debugged from its report, because the lab is removed afterwards.
"""

import os
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import grpc

from flota.lab import Lab, LabError
from flota.v1.control_pb2 import ListTasksRequest
from flota.v1.types_pb2 import NodeState, TaskState
from tests.cluster.labs import PREFIX
from tests.cluster.swarm import LabSwarm

# Limits on the lines shown for each log and on the length of each line. Some lines contain whole specs.
LINES = 40
WIDTH = 400

_began: dict[Path, int] = {}


def begin() -> None:
    """Record each log's size at the start of a test, so that the report omits earlier lines."""
    _began.clear()
    for lab in _labs():
        for log in _logs_of(lab):
            _began[log] = log.stat().st_size


def gathered(directory: Path | None) -> Iterator[tuple[str, str]]:
    """Yield the title and text of each report section. `directory` is the test's tmp_path, with its daemons' logs."""
    for lab in _labs():
        yield f"lab {lab.name}", "\n".join(_states(lab))
        for log in _logs_of(lab):
            if excerpt := _excerpt(log):
                yield f"lab {lab.name}: {log.parent.name} said", excerpt
    for log in sorted({*directory.glob("**/log"), *directory.glob("**/*.log")}) if directory else ():
        if log.is_file() and "raft" not in log.parts and (excerpt := _excerpt(log)):
            yield f"{log.relative_to(directory) if directory else log} says", excerpt
    yield (
        "the machine",
        f"{datetime.now(UTC):%H:%M:%S} UTC, load {' '.join(f'{load:.1f}' for load in os.getloadavg())}\n{_busiest()}",
    )


def _labs() -> list[Lab]:
    return [Lab.find(name) for name in Lab.names() if name.startswith(PREFIX)]


def _logs_of(lab: Lab) -> list[Path]:
    return [log for node in lab.nodes.values() if (log := node.disk / "log").exists()]


def _excerpt(log: Path) -> str:
    try:
        with log.open("rb") as file:
            file.seek(_began.get(log, 0))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    shown = [line if len(line) <= WIDTH else f"{line[: WIDTH // 2]} … {line[-WIDTH // 2 :]}" for line in lines]
    return "\n".join(shown[-LINES:])


def _states(lab: Lab) -> Iterator[str]:
    """Describe the nodes, and the tasks that are not in their desired state, from the first manager that responds."""
    up = [node.name for node in lab.nodes.values() if node.running]
    yield f"up: {', '.join(up) or 'none'} of {', '.join(lab.nodes) or 'none'}"
    with LabSwarm(lab) as swarm:
        for via in up:
            try:
                nodes = swarm.nodes(via, limit=5)
                tasks = swarm.control(via).ListTasks(ListTasksRequest(), timeout=5).tasks
            except (grpc.RpcError, LabError) as error:
                yield f"{via} has no answer: {error.details() if isinstance(error, grpc.Call) else error}"
                continue
            for name, node in nodes.items():
                yield f"{name}: {NodeState.Name(node.status.state)} {node.status.message}"
            names = {node.id: name for name, node in nodes.items()}
            for task in tasks:
                if task.status.state != task.desired_state:
                    yield (
                        f"task {task.service_annotations.name}.{task.slot} {task.id} on {names.get(task.node_id, '–')}:"
                        f" {TaskState.Name(task.status.state)}, to be {TaskState.Name(task.desired_state)}"
                        f" {task.status.message} {task.status.error}"
                    )
            return


def _busiest() -> str:
    done = subprocess.run(["ps", "-eo", "pcpu,etimes,stat,args", "--sort=-pcpu"], capture_output=True, text=True)
    return "\n".join(line[:WIDTH] for line in done.stdout.splitlines()[:8])
