"""Image rollout time on five nodes, compared with Docker Swarm.

    python -m bench.images.rollout [--json] [--only SIDE]

A service with five replicas is created from a 500 MB image that no node has. The service is then updated, stop-first
and one slot at a time, to a version with a different top layer of 100 MB. The registry runs on a sixth lab machine,
limited to 200 Mbit/s. Needs root and docker-registry. Takes five to twelve minutes.

The image has five layers, and about 1.1 GB in 50,000 files when unpacked. One copy takes 21 s from the registry, at
whose interface the bytes are counted. With `--megabytes 200`, `perf` attributes about 30 % of the nodes' time to the
kernel, 30 % to Python, 15 % to decompression and 10 % to hashes and TLS.
"""

import argparse
import json
import os
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

import grpc

from bench.comparison.newest_docker import daemon_command
from bench.docker_swarm import DockerNode, DockerSwarm
from bench.docker_swarm import seconds as docker_seconds
from bench.flota_swarm import FlotaSwarm
from bench.images import rollout_image
from bench.images.registry_lab import REGISTRY, REGISTRY_HOST, REGISTRY_PORT, lab_with_registry
from bench.images.rollout_image import Layer
from bench.new_swarm import SIDES
from bench.notes import note
from bench.processor import lab_seconds
from bench.workload import MANAGERS, Swarm, form, until
from flota.lab import Lab, LabError, layout
from flota.manager.clocks.clock import seconds
from flota.v1.control_pb2 import ListFilters, ListNodesRequest, ListTasksRequest
from flota.v1.types_pb2 import TASK_STATE_RUNNING, NodeState

NODES, MEGABITS = 5, 200
_LAB = f"r{os.getpid()}"
_SERVICE = "app"
_CACHE = Path(__file__).resolve().parents[2] / ".cache/bench-rollout"
_LIMIT = 900.0

# Each row's meaning, its unit, and flota's goal.
ROWS = {
    "create": ("service create → all five tasks run", "s", "ratio 4"),
    "create_bytes": ("bytes that leave the registry, times the image's", "", "1.2"),
    "create_processor": ("processor time of all nodes", "s", ""),
    "update": ("update to another top layer → completed", "s", ""),
    "update_bytes": ("bytes that leave the registry, times that layer's", "", "1.2"),
    "update_away": ("longest time from a slot's old task stopped to its new one running", "s", "the next row"),
    "restart_away": ("the same in an update that keeps the image", "s", ""),
}


class Change(NamedTuple):
    """A task's slot, whether the task runs, and the time of its last state change (node's clock, epoch seconds)."""

    slot: int
    runs: bool
    at: float


class Side(Swarm, Protocol):
    """The operations that this benchmark needs in addition to those of bench/workload.py."""

    @property
    def lab(self) -> Lab: ...
    def ready(self) -> int: ...
    def set_image(self, name: str, image: str) -> None: ...
    def deploy(self, name: str, image: str) -> None: ...
    def changes(self, name: str) -> list[Change]: ...


class Flota(FlotaSwarm):
    """flota's side."""

    def up(self, machines: int) -> None:
        self._lab = lab_with_registry(
            _LAB, 3, f"exec {sys.executable} -P -m flota.node --state-dir {layout.STATE}/{_LAB}/$(hostname)/flota"
        )
        self._connect(machines)
        for index in range(machines):
            if until(partial(self._is_up, index), 120) is None:
                raise RuntimeError(f"flota did not start: {self._nodes[index].last_words()}")

    def _is_up(self, index: int) -> bool:
        try:
            return self.containers(index) == 0
        except grpc.RpcError:
            return False

    def ready(self) -> int:
        nodes = self._control(0).ListNodes(ListNodesRequest(), timeout=20).nodes
        return sum(node.status.state == NodeState.NODE_STATE_READY for node in nodes)

    def deploy(self, name: str, image: str) -> None:
        self.create(name, NODES, image=image, parallelism=1)

    def set_image(self, name: str, image: str) -> None:
        service = self._service(name)
        service.spec.task.container.image = image
        self._update(service)

    def changes(self, name: str) -> list[Change]:
        request = ListTasksRequest(filters=ListFilters(service_ids=[self._services[name]]))
        tasks = self._control(0).ListTasks(request, timeout=20).tasks
        return [
            Change(one.slot, one.status.state == TASK_STATE_RUNNING, seconds(one.status.timestamp)) for one in tasks
        ]


class Docker(DockerSwarm):
    """Docker Swarm's side."""

    def up(self, machines: int) -> None:
        self._lab = lab_with_registry(_LAB, 3, daemon_command(_LAB))
        self.nodes = [DockerNode(node) for node in self.lab.nodes.values()][:machines]
        self.machines = machines
        for node in self.nodes:
            if until(node.answers, 120) is None:
                raise RuntimeError(f"dockerd did not start: {node.node.last_words()}")

    def ready(self) -> int:
        return sum(node["Status"]["State"] == "ready" for node in self.nodes[0].api.nodes())

    def deploy(self, name: str, image: str) -> None:
        self.create(name, NODES, image=image, parallelism=1)

    def set_image(self, name: str, image: str) -> None:
        self._update(name, lambda spec: spec["TaskTemplate"]["ContainerSpec"].update(Image=image))

    def changes(self, name: str) -> list[Change]:
        statuses = ((one["Slot"], one["Status"]) for one in self.nodes[0].api.tasks(filters={"service": name}))
        return [Change(slot, one["State"] == "running", docker_seconds(one["Timestamp"])) for slot, one in statuses]


def measure(side: Side, first: list[Layer], second: list[Layer]) -> dict[str, float]:
    """Measure all rows for one side. Raises RuntimeError, LabError."""
    rows: dict[str, float] = {}
    try:
        side.up(NODES)
        old, new = _fill_registry(side.lab, first, second)
        form(side, MANAGERS)
        _wait(lambda: side.ready() == NODES, "the nodes are ready")
        with _measured(side.lab, rows, "create", sum(layer.size for layer in first)) as began:
            side.deploy(_SERVICE, old)
            _wait(lambda: len(side.running(_SERVICE)) == NODES, "all tasks run")
            tasks = side.running(_SERVICE)
            rows["create"] = max(task.since for task in tasks) - began
        if len({task.host for task in tasks}) != NODES:
            raise RuntimeError(f"{side.name} did not put a task on each node")
        with _measured(side.lab, rows, "update", second[-1].size) as began:
            side.set_image(_SERVICE, new)
            rows["update"], rows["update_away"] = _updated(side, began)
        began = time.time()
        side.set_environment(_SERVICE, "AGAIN=1")
        _, rows["restart_away"] = _updated(side, began)
    finally:
        side.down()
    return {row: rows[row] for row in ROWS}


def _fill_registry(lab: Lab, *versions: list[Layer]) -> list[str]:
    """Push the image versions, then limit the registry's bandwidth. Returns the image references with digests."""
    node = lab.nodes[REGISTRY_HOST]

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((node.address, REGISTRY_PORT)) == 0

    _wait(listens, "the registry listens")
    digests = [
        rollout_image.push(f"{node.address}:{REGISTRY_PORT}", "app", str(n), one) for n, one in enumerate(versions)
    ]
    node.exec(f"tc qdisc add dev eth0 root tbf rate {MEGABITS}mbit burst 512kb latency 50ms".split())
    return [f"{REGISTRY}/app:{number}@{digest}" for number, digest in enumerate(digests)]


def _updated(side: Side, began: float) -> tuple[float, float]:
    """Wait for the update. Returns its duration and the longest time for which a slot had no task, in seconds."""
    _wait(lambda: (side.update_completed(_SERVICE) or 0.0) > began, "the update is completed")
    changes = side.changes(_SERVICE)
    away = [
        new.at - max(old.at for old in changes if old.slot == new.slot and not old.runs) for new in changes if new.runs
    ]
    return (side.update_completed(_SERVICE) or 0.0) - began, max(away)


@contextmanager
def _measured(lab: Lab, rows: dict[str, float], row: str, size: int) -> Iterator[float]:
    """Record the registry's traffic and the nodes' CPU time during the block. Yields the start time."""
    sent, used = _sent(lab), _processor_seconds(lab)
    yield time.time()
    rows[f"{row}_bytes"] = (_sent(lab) - sent) / size
    rows[f"{row}_processor"] = _processor_seconds(lab) - used


def _sent(lab: Lab) -> int:
    """Bytes that the registry's interface has sent (proc(5), net/dev)."""
    lines = Path(f"/proc/{lab.nodes[REGISTRY_HOST].pid}/net/dev").read_text().splitlines()
    return next(int(line.partition(":")[2].split()[8]) for line in lines if line.strip().startswith("eth0:"))


def _processor_seconds(lab: Lab) -> float:
    return lab_seconds(lab, set(lab.nodes) - {REGISTRY_HOST})


def _wait(check: Callable[[], bool], what: str) -> None:
    if until(check, _LIMIT) is None:
        raise RuntimeError(f"not within {_LIMIT:g} s: {what}")


def table(figures: dict[str, dict[str, float]]) -> str:
    lines = [("", *figures, "ratio", "goal")]
    for row, (what, unit, goal) in ROWS.items():
        ratio = f"{figures['swarm'][row] / figures['flota'][row]:.1f}" if {"flota", "swarm"} <= figures.keys() else ""
        lines.append((what, *(f"{rows[row]:.2f} {unit}".strip() for rows in figures.values()), ratio, goal))
    first, *widths = (max(map(len, column)) for column in zip(*lines, strict=True))
    return "\n".join(
        "   ".join([what.ljust(first), *map(str.rjust, cells, widths, strict=False)]).rstrip() for what, *cells in lines
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.images.rollout", description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true", help="one JSON object: {side: {row: value}}")
    parser.add_argument("--only", choices=list(SIDES), help="one side only")
    parser.add_argument("--megabytes", type=int, default=500, help="the image's size in the registry (default 500)")
    options = parser.parse_args()
    if options.megabytes < 20:
        parser.error(f"--megabytes is {options.megabytes}; at least 20 are needed")
    if os.geteuid() != 0:
        parser.error("root is needed: namespaces and containers are made")
    if shutil.which("docker-registry") is None:
        parser.error("docker-registry is needed (apt-get install docker-registry)")
    # Treat SIGTERM like Ctrl-C, so that the lab is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    first, second = rollout_image.versions(_CACHE, options.megabytes * 1_000_000)
    size, unpacked, files = (sum(getattr(layer, one) for layer in first) for one in ("size", "tar_size", "files"))
    note(f"the image: {len(first)} layers, {size / 1e6:.0f} MB; unpacked {unpacked / 1e6:.0f} MB in {files} files")
    figures = {}
    try:
        for name in SIDES:
            if options.only in (None, name):
                note(name)
                figures[name] = measure(Docker() if name == "swarm" else Flota(name), first, second)
    except (LabError, RuntimeError, OSError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    print(json.dumps(figures) if options.json else table(figures))
    return 0


if __name__ == "__main__":
    sys.exit(main())
