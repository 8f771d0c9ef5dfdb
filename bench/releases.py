"""This checkout beside an earlier release: `python -m bench.releases [--before CHECKOUT] [--part PART] [--rounds N]`.

The earlier side is the previous release from the git history, with today's Python and libraries, or a checkout with its
own. Every swarm is new and has default settings. The sides take turns, and the one that goes first changes with each
round. Needs root. The parts:

    move         The processor time of `flota volume move` for 600 MB, on both nodes.
    deploys      The deploy of bench/full_swarm.py, with 60 services and with 150.
    aged         The other rows of bench/full_swarm.py. The two swarms of a round run together, and wait until
                 their tasks are three minutes old.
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
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import batched
from pathlib import Path

from bench import full_swarm, new_swarm, workload
from bench.comparison.rows import ROWS
from bench.flota_swarm import FlotaSwarm
from bench.network import withdrawal
from bench.notes import note
from bench.processor import compile_bytecode, lab_seconds
from bench.worker import volumes
from bench.workload import Rows
from flota.base.processes import blocking_programs
from flota.lab import Lab, busybox
from flota.manager.clocks.clock import seconds
from tests.cluster.swarm import LabSwarm
from tests.released import disks
from tests.released.versions import PREVIOUS
from tests.unit.worker.images import making

_LAB = f"rel{os.getpid()}"
_VOLUMES = {
    "a move of 512 MiB": volumes.large_files(512 << 20),
    "a move of 10,000 files": volumes.small_files(10_000),
}
_LAYERS, _LAYER_SIZE = 4, 75 << 20
_DEPLOYS = full_swarm.SERVICES, 150

# A side's name, and its virtual environment.
type Turn = tuple[str, Path]
# A side's name, a row, and one value.
type Figures = Iterator[tuple[str, str, float]]


class KilledSwarm(FlotaSwarm):
    """Keeps the time of the last kill."""

    killed_at = 0.0

    def kill(self, index: int) -> None:
        self.killed_at = time.time()
        super().kill(index)


def _move(environment: Path) -> Rows:
    with new_swarm.up(_LAB, 1, 1, environment=environment) as lab:
        yield from _timed_move(lab, "data", "a move of 600 MB", volumes.large_files(600 * 10**6))


def _deploys(environment: Path) -> Rows:
    for services in _DEPLOYS:
        with full_swarm.formed(FlotaSwarm(environment=environment)) as full:
            cost = full.cost(partial(full.deploy, services))
        yield f"a deploy of {services} services", cost.seconds
        yield f"a deploy of {services} services: processor time", cost.processor_seconds


def _aged(turns: list[Turn]) -> Figures:
    for pair in batched(turns, 2, strict=True):
        yield from _aged_together(pair)


def _aged_together(turns: Iterable[Turn]) -> Figures:
    with ExitStack() as cleanup:
        started = []
        for side, environment in turns:
            swarm = FlotaSwarm(environment=environment)
            full = cleanup.enter_context(full_swarm.formed(swarm))
            full.deploy(full_swarm.SERVICES)
            full.add()
            started.append((side, swarm, full))
        workload.let_tasks_age()
        percents = full_swarm.idle_percents([swarm.lab for _, swarm, _ in started])
        for (side, swarm, full), idle in zip(started, percents, strict=True):
            for row, value in (("full_idle_processor", idle), *full_swarm.everyday_rows(swarm, full)):
                yield side, f"{ROWS[row].title}, {ROWS[row].unit}", value


def _failover(environment: Path) -> Rows:
    swarm = KilledSwarm(environment=environment)
    try:
        swarm.up(workload.MACHINES)
        workload.form(swarm, workload.MANAGERS)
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
    with new_swarm.up(_LAB, 1, 2, environment=environment) as lab:
        for milliseconds in withdrawal.measure(lab, withdrawal.REPLICAS):
            yield "no node leads to a dead task", max(milliseconds.values()) / 1000


def _transfers(environment: Path) -> Rows:
    with new_swarm.up(_LAB, 1, 1, environment=environment) as lab:
        m1 = lab.node("m1")
        for number, (row, fill) in enumerate(_VOLUMES.items()):
            yield from _timed_move(lab, f"data{number}", row, fill)
        archive = m1.disk / "large.tar"
        _write_large_image(archive)
        m1.flota("image", "load", "--input", str(archive))
        options = ("--quiet", "--name", "large", "--update-monitor", "0s", "--constraint", "node.hostname==w1")
        create = partial(m1.flota, "service", "create", *options, "large", "/bin/sleep", "1d")
        yield from _timed(lab, "an image of 300 MiB from another node", create)


def _timed_move(lab: Lab, name: str, row: str, fill: Callable[[Path], None]) -> Rows:
    volumes.create(lab, name, "--init", "--mount", f"source={name},target=/data", "busybox", "sleep", "1d")
    fill(lab.node("m1").disk / f"flota/volumes/{name}/_data")
    yield from _timed(lab, row, partial(volumes.move, lab, name, "w1"))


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


def _in_turns(measure: Callable[[Path], Rows], turns: list[Turn]) -> Figures:
    for side, environment in turns:
        yield from ((side, f"{row}, s", seconds) for row, seconds in measure(environment))


_PARTS: dict[str, Callable[[list[Turn]], Figures]] = {
    "move": partial(_in_turns, _move),
    "deploys": partial(_in_turns, _deploys),
    "aged": _aged,
    "failover": partial(_in_turns, _failover),
    "withdrawal": partial(_in_turns, _withdrawal),
    "transfers": partial(_in_turns, _transfers),
}


def install(folder: Path, version: str) -> Path:
    environment = disks.release(folder, version)
    disks.give_own_version(folder)
    # Otherwise the first round would pay for compiling.
    blocking_programs.run([sys.executable, "-m", "compileall", "-q", str(folder / "source")], timeout=300)
    return environment


def _compare(environments: dict[str, Path], parts: list[str], rounds: int) -> None:
    samples = defaultdict[str, dict[str, list[float]]](lambda: {side: [] for side in environments})
    sides = list(environments.items())
    turns = [turn for number in range(rounds) for turn in (sides[::-1] if number % 2 else sides)]
    for part in parts:
        began = time.monotonic()
        for side, row, value in _PARTS[part](turns):
            note(f"{side}: {row}: {value:.2f}")
            samples[row][side].append(value)
        note(f"{part}: took {time.monotonic() - began:.0f} s")
    print(f"| | {' | '.join(environments)} |\n| --- | --- | --- |")
    for row, values in samples.items():
        print(f"| {row} | {' | '.join(map(_cell, values.values()))} |")


def _cell(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.releases", description=__doc__.splitlines()[0])
    parser.add_argument("--part", choices=list(_PARTS), action="append", help="only this part; may be repeated")
    parser.add_argument("--rounds", type=int, default=3, help="the turns of each side (default 3)")
    parser.add_argument("--before", type=Path, metavar="CHECKOUT", help=f"instead of {PREVIOUS} from the git history")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds is {options.rounds}; 1 or more are allowed")
    if options.before and not (options.before / ".venv/bin/flota").exists():
        parser.error(f"{options.before} has no .venv/bin/flota (make setup creates it)")
    if os.geteuid() != 0:
        parser.error("root is needed: namespaces and containers are made")
    # Treat SIGTERM like Ctrl-C, so that the swarm is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    compile_bytecode()
    with tempfile.TemporaryDirectory() as folder:
        before = options.before.resolve() / ".venv" if options.before else install(Path(folder), PREVIOUS)
        _compare({"before": before, "now": Path(sys.prefix)}, options.part or list(_PARTS), options.rounds)


if __name__ == "__main__":
    main()
