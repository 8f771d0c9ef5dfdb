"""flota compared with Docker Swarm and Nomad on this machine: `python -m bench.swarm [--runs N] [--save FILE]`.

Needs root. Docker is the newest that Debian has. Nomad takes part if `nomad` is in PATH. Cleans up after itself.

The side "flota" has default settings. The peers do not encrypt their tasks' traffic, so the side "clear" is flota with
`--no-encrypt-networks`. Every side runs the same parts through its API, on machines in network namespaces:
- "cluster": bench/workload.py, on three managers and two workers.
- "full": bench/full_swarm.py, which needs an overlay network and so leaves out Nomad.
- "idle": bench/comparison/idle_machine.py. A single machine has no tunnel, so the side "clear" is left out.

Each of the last two parts runs for its three sides at the same time, so that it waits only once for the tasks to age.

"ratio" is the better peer's figure divided by that of flota's defaults. "limit" is the lower bound for a row's
container operations, measured in flota's lab by bench/container_baseline.py.

A task counts as running from the time that the managers store, because polling would slow down what is measured. Memory
is read after at least 12 seconds without work: shared pages count by their proportional share (Pss_Anon), and mapped
files once. bench/comparison/nomad.py lists what differs for Nomad.

The rolling update keeps two cores busy: the workers take half of its processor time, the managers a third (about 70
Raft entries), and crun the rest. Three quarters of an idle leader's time go to the manager process, which sends and
receives 13 Raft messages a second.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from bench import full_swarm, workload
from bench.comparison import chart, idle_machine, table
from bench.comparison.nomad import NomadCluster
from bench.comparison.results import SIDES, Results
from bench.comparison.rows import ROWS
from bench.docker_swarm import DockerSwarm
from bench.flota_swarm import FlotaSwarm
from bench.notes import note
from bench.processor import compile_bytecode
from bench.workload import Cluster, Rows, Swarm

PARTS = ("cluster", "full", "idle")

type FullSwarms = dict[str, tuple[Swarm, full_swarm.FullSwarm]]


def new_cluster(side: str) -> Cluster:
    return NomadCluster() if side == "nomad" else _new_swarm(side)


def _new_swarm(side: str) -> Swarm:
    return DockerSwarm() if side == "swarm" else FlotaSwarm(side)


class Comparison:
    """Runs the parts. A side's failure ends only its current part."""

    def __init__(self, sides: list[str], file: Path | None) -> None:
        self.results = Results()
        self._sides = sides
        self._file = file

    def run(self, parts: list[str]) -> None:
        """Run each part once. The sides alternate, because a machine's speed can vary over time."""
        if "cluster" in parts:
            for side in self._sides:
                self._run_cluster(side)
        for part, run in (("full", self._run_full), ("idle", self._run_idle)):
            if part in parts:
                began = time.monotonic()
                with ExitStack() as cleanup:
                    run(cleanup)
                note(f"{part}: took {time.monotonic() - began:.0f} s")

    def _run_cluster(self, side: str) -> None:
        began = time.monotonic()
        with self._recording(side, "cluster"), ExitStack() as cleanup:
            cluster = new_cluster(side)
            cleanup.callback(cluster.down)
            cluster.up(workload.MACHINES)
            for row, value in workload.measure(cluster):
                if row == "idle_processor":
                    # The swarm exists by now, and no machine is killed yet.
                    self.results.versions[side] = cluster.version()
                self._add(side, row, value)
        note(f"{side}, cluster: took {time.monotonic() - began:.0f} s")

    def _start_full_swarms(self, cleanup: ExitStack) -> FullSwarms:
        swarms: FullSwarms = {}
        # flota's defaults come last, so that they have the youngest tasks and the most idle nodes beside their deploy.
        for side in (side for side in reversed(self._sides) if side != "nomad"):
            with self._recording(side, "full"), ExitStack() as on_failure:
                swarm = _new_swarm(side)
                full = on_failure.enter_context(full_swarm.formed(swarm))
                self.results.versions[side] = swarm.version()
                deploy = full.cost(partial(full.deploy, full_swarm.SERVICES))
                self._add(side, "full_deploy", deploy.seconds)
                self._add(side, "full_deploy_processor", deploy.processor_seconds)
                full.add()
                cleanup.enter_context(on_failure.pop_all())
                swarms[side] = swarm, full
        return swarms

    def _start_idle_machines(self, cleanup: ExitStack) -> dict[str, Cluster]:
        machines = {}
        for side in (side for side in reversed(self._sides) if side != "clear"):
            with self._recording(side, "idle"), ExitStack() as on_failure:
                cluster = new_cluster(side)
                on_failure.callback(cluster.down)
                idle_machine.start(cluster)
                self.results.versions[side] = cluster.version()
                cleanup.enter_context(on_failure.pop_all())
                machines[side] = cluster
        return machines

    def _run_full(self, cleanup: ExitStack) -> None:
        if not (swarms := self._start_full_swarms(cleanup)):
            return
        labs = [swarm.lab for swarm, _ in swarms.values()]
        for side, (_, full) in swarms.items():
            with self._recording(side, "full"):
                full.add_checked(full_swarm.CHECKED_SERVICES)
        workload.let_tasks_age()
        with_checks = full_swarm.idle_percents(labs)
        for side, (swarm, full) in swarms.items():
            with self._recording(side, "full"):
                full.remove_checked(full_swarm.CHECKED_SERVICES)
                full_swarm.await_containers(swarm, (full_swarm.SERVICES + 1) * full_swarm.REPLICAS)
        time.sleep(full_swarm.REST)
        for side, checked, idle in zip(swarms, with_checks, full_swarm.idle_percents(labs), strict=True):
            self._add(side, "full_idle_processor", idle)
            self._add(side, "full_checks_processor", checked - idle)
        for side, (swarm, full) in swarms.items():
            with self._recording(side, "full"):
                self._add_rows(side, full_swarm.everyday_rows(swarm, full))

    def _run_idle(self, cleanup: ExitStack) -> None:
        if not (machines := self._start_idle_machines(cleanup)):
            return
        workload.let_tasks_age()
        windows = {}
        for side, cluster in machines.items():
            with self._recording(side, "idle"):
                windows[side] = idle_machine.Window(cluster)
        time.sleep(full_swarm.IDLE_WINDOW)
        for side, window in windows.items():
            with self._recording(side, "idle"):
                self._add_rows(side, iter(window.rows().items()))

    def _add_rows(self, side: str, rows: Rows) -> None:
        for row, value in rows:
            self._add(side, row, value)

    def _add(self, side: str, row: str, value: float) -> None:
        note(f"{side}: {row} {value:.2f}")
        self.results.add(side, row, value)

    @contextmanager
    def _recording(self, side: str, part: str) -> Iterator[None]:
        """Record the block's failure instead of raising it, and save the results however it ends."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - each side's client has its own errors
            self.results.failures.append(f"{side}, {part}: {type(error).__name__}: {error}")
            note(f"failed: {self.results.failures[-1]}")
        finally:
            if self._file is not None:
                self.results.save(self._file)


def as_json(results: Results) -> str:
    rows = {}
    for name in results.measured_rows():
        values = results.medians(name) | results.compared(name)
        if (goal := ROWS[name].goal) is not None:
            values["goal"] = goal
        rows[name] = {key: round(value, 3) for key, value in values.items()}
    return json.dumps(rows)


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.swarm", description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true", help="one JSON object: {row: {flota, swarm, nomad, ratio, …}}")
    parser.add_argument(
        "--runs", type=int, default=1, help="runs of the workload, of which the median counts (default 1)"
    )
    parser.add_argument("--only", choices=list(SIDES), action="append", help="only this side; may be repeated")
    parser.add_argument("--part", choices=PARTS, action="append", help="only this part; may be repeated")
    parser.add_argument("--save", type=Path, metavar="FILE", help="keep the figures of all runs, after every part")
    parser.add_argument("--load", type=Path, metavar="FILE", nargs="+", help="report saved figures, and run nothing")
    parser.add_argument("--chart", type=Path, metavar="FILE", help="draw the figures as SVG")
    return parser


def measure(parser: argparse.ArgumentParser, options: argparse.Namespace) -> Results:
    if options.runs < 1:
        parser.error(f"--runs is {options.runs}; at least 1 is needed")
    if os.geteuid() != 0:
        parser.error("root is needed: namespaces and containers are made")
    sides = [side for side in SIDES if side in (options.only or SIDES)]
    if "nomad" in sides and not shutil.which("nomad"):
        if options.only:
            parser.error("nomad is not in PATH")
        note("Nomad is left out: nomad is not in PATH")
        sides.remove("nomad")
    # Treat SIGTERM like Ctrl-C, so that the labs are removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    compile_bytecode()
    comparison = Comparison(sides, options.save)
    for run in range(1, options.runs + 1):
        note(f"run {run} of {options.runs}")
        comparison.run(options.part or list(PARTS))
    return comparison.results


def main() -> int:
    parser = argument_parser()
    options = parser.parse_args()
    for file in (options.save, options.chart):
        if file is not None and not file.parent.is_dir():
            parser.error(f"cannot write {file}: there is no folder {file.parent}")
    if options.load and (options.only or options.part or options.save):
        parser.error("--load runs nothing, so it takes no --only, --part or --save")
    if options.load:
        try:
            results = Results.load(options.load)
        except (OSError, ValueError) as error:
            parser.error(str(error))
    else:
        results = measure(parser, options)
    print(as_json(results) if options.json else table.render(results))
    if options.chart:
        options.chart.write_text(chart.render(results))
    for failure in results.failures:
        print(f"bench: {failure}", file=sys.stderr)
    return 1 if results.failures else 0


if __name__ == "__main__":
    sys.exit(main())
