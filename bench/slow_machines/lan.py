"""What the allowances for slow lines cost on a LAN: `python -m bench.slow_machines.lan [--part PART] [--rounds N]`.

Compares the previous release with HEAD, or with `--commit`. Both are installed from the git history, with the same
libraries. They take turns, and the one that goes first changes with each round. Needs root. The parts:

    failover     The last steps of bench/workload.py, on a new swarm in each round. The leader counts from a node's
                 last contact, so the time from a kill varies by a heartbeat period.
    withdrawal   bench/network/withdrawal.py, with three tasks killed in each round.
    transfers    `flota volume move` of a new volume, as in bench/worker/volumes.py. For the image, the time until a
                 service runs on a node that has to fetch it from another one. Its four layers cannot be compressed.
                 The commands poll five times a second, so the nodes' processor time shows smaller differences.

A cell has the median, and the lowest and highest value.
"""

import argparse
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench import workload
from bench.flota_swarm import FlotaSwarm
from bench.network import withdrawal
from bench.processor import lab_seconds
from bench.swarm import note
from bench.worker import volumes
from bench.workload import Rows
from flota.base.processes import blocking_programs
from flota.lab import Lab, busybox
from flota.manager.clocks.clock import seconds
from tests.cluster.swarm import LabSwarm
from tests.released import disks
from tests.released.versions import PREVIOUS
from tests.unit.worker.images import making

_LAB = f"lan{os.getpid()}"
_VOLUMES = {
    "a move of 512 MiB": volumes.large_files(512 << 20),
    "a move of 10,000 files": volumes.small_files(10_000),
}
_LAYERS, _LAYER_SIZE = 4, 75 << 20


class ReleaseSwarm(FlotaSwarm):
    """A formed swarm of the flota in a virtual environment."""

    def __init__(self, environment: Path) -> None:
        super().__init__()
        self._environment = environment
        self.killed_at = 0.0

    def _boot(self, managers: int, workers: int, archive: Path) -> Lab:
        return disks.lab_of(self._environment, _LAB, managers, workers, [archive])

    def kill(self, index: int) -> None:
        self.killed_at = time.time()
        super().kill(index)


def _failover(environment: Path) -> Rows:
    swarm = ReleaseSwarm(environment)
    try:
        swarm.up(workload.MACHINES)
        workload.started(swarm, "roll", 20)
        # The steps so far take the same time in each round, which would fix the phase of the heartbeats.
        time.sleep(random.random())
        rows = dict(workload.worker_failure(swarm))
        with LabSwarm(swarm.lab) as client:
            last_contact = max(seconds(node.status.silent_since) for node in client.nodes().values())
        yield "a killed worker's share of 20 replicas runs again", rows["worker_kill"]
        yield "its only replica of a service runs again", rows["worker_kill_single"]
        yield "the same, from its last contact", rows["worker_kill_single"] + swarm.killed_at - last_contact
        rows = dict(workload.leader_failure(swarm))
        yield "the first answer after the leader is killed", rows["leader_answer"]
        yield "a new task after the leader is killed", rows["leader_task"]
    finally:
        swarm.down()


def _withdrawal(environment: Path) -> Rows:
    with disks.lab_of(environment, _LAB, 1, 2) as lab:
        for milliseconds in withdrawal.measure(lab, withdrawal.REPLICAS):
            yield "no node leads to a dead task", max(milliseconds.values()) / 1000


def _transfers(environment: Path) -> Rows:
    with disks.lab_of(environment, _LAB, 1, 1) as lab:
        m1 = lab.node("m1")
        for number, (row, fill) in enumerate(_VOLUMES.items()):
            name = f"data{number}"
            volumes.create(lab, name, "--init", "--mount", f"source={name},target=/data", "busybox", "sleep", "1d")
            fill(m1.disk / f"flota/volumes/{name}/_data")
            yield from _timed(lab, row, partial(volumes.move, lab, name, "w1"))
        archive = m1.disk / "large.tar"
        _write_large_image(archive)
        m1.flota("image", "load", "--input", str(archive))
        options = ("--quiet", "--name", "large", "--update-monitor", "0s", "--constraint", "node.hostname==w1")
        create = partial(m1.flota, "service", "create", *options, "large", "/bin/sleep", "1d")
        yield from _timed(lab, "an image of 300 MiB from another node", create)


def _timed(lab: Lab, row: str, transfer: Callable[[], object]) -> Rows:
    os.sync()
    began, before = time.monotonic(), lab_seconds(lab, lab.nodes)
    transfer()
    yield row, time.monotonic() - began
    yield f"{row}: processor time", lab_seconds(lab, lab.nodes) - before


def _write_large_image(archive: Path) -> None:
    program = (making.entry("bin/sleep", mode=0o755), busybox.executable().read_bytes())
    data = (making.tar([(str(number), os.urandom(_LAYER_SIZE))]) for number in range(_LAYERS))
    image = making.MadeImage([making.tar([making.directory("bin"), program]), *data])
    archive.write_bytes(making.docker_save([(image, ["large:latest"])]))


_PARTS: dict[str, Callable[[Path], Rows]] = {"failover": _failover, "withdrawal": _withdrawal, "transfers": _transfers}


def install(folder: Path, version: str) -> Path:
    environment = disks.release(folder, version)
    disks.give_own_version(folder)
    # Otherwise the first round would pay for compiling.
    blocking_programs.run([sys.executable, "-m", "compileall", "-q", str(folder / "source")], timeout=300)
    return environment


def _compare(environments: dict[str, Path], parts: list[str], rounds: int) -> None:
    samples = defaultdict[str, dict[str, list[float]]](lambda: {side: [] for side in environments})
    for part in parts:
        for number in range(rounds):
            for side in sorted(environments, reverse=bool(number % 2)):
                for row, value in _PARTS[part](environments[side]):
                    note(f"{side}, {row}: {value:.2f} s")
                    samples[row][side].append(value)
    print(f"| seconds | {' | '.join(environments)} |\n| --- | --- | --- |")
    for row, sides in samples.items():
        print(f"| {row} | {' | '.join(map(_cell, sides.values()))} |")


def _cell(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.slow_machines.lan", description=__doc__.splitlines()[0])
    parser.add_argument("--part", choices=list(_PARTS), action="append", help="only this part; may be repeated")
    parser.add_argument("--rounds", type=int, default=6, help="the turns of each side (default 6)")
    parser.add_argument("--commit", default="HEAD", help="the side to compare with the previous release")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds is {options.rounds}; 1 or more are allowed")
    if os.geteuid() != 0:
        parser.error("root is needed: namespaces and containers are made")
    # Treat SIGTERM like Ctrl-C, so that the swarm is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as folder:
        sides = (PREVIOUS, options.commit)
        environments = {side: install(Path(folder, str(number)), side) for number, side in enumerate(sides)}
        _compare(environments, options.part or list(_PARTS), options.rounds)


if __name__ == "__main__":
    main()
