"""flota compared with Docker Swarm and Nomad on this machine: `python -m bench.swarm [--runs N] [--save FILE]`.

Needs root. Docker is the newest that Debian has. Nomad takes part if `nomad` is in PATH. Cleans up after itself.

Every side runs the same parts through its API, on machines in network namespaces:
- "cluster": bench/workload.py, on three managers and two workers.
- "full": bench/full_swarm.py, which needs an overlay network and so leaves out Nomad.
- "idle": bench/comparison/idle_machine.py, for all sides at the same time.

"ratio" is the better peer's figure divided by flota's. "limit" is the lower bound for a row's container operations,
measured in flota's lab by bench/container_baseline.py.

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
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench import full_swarm, workload
from bench.comparison import chart, idle_machine, table
from bench.comparison.results import SIDES, Results
from bench.comparison.rows import ROWS
from bench.workload import Cluster, Rows

PARTS = ("cluster", "full", "idle")


def note(line: str) -> None:
    print(f"· {line}", file=sys.stderr, flush=True)


def new_cluster(side: str) -> Cluster:
    # Imported here, because other benchmarks import this module for `note` alone.
    from bench.comparison.nomad import NomadCluster
    from bench.docker_swarm import DockerSwarm
    from bench.flota_swarm import FlotaSwarm

    if side == "flota":
        return FlotaSwarm()
    return NomadCluster() if side == "nomad" else DockerSwarm()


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
                self._run_part(side, "cluster", workload.MACHINES, workload.measure)
        if "full" in parts:
            for side in self._sides:
                if side != "nomad":
                    self._run_part(side, "full", full_swarm.MACHINES, full_swarm.measure)
        if "idle" in parts:
            self._run_idle_machines()

    def _run_part(self, side: str, part: str, machines: int, measure: Callable[..., Rows]) -> None:
        began = time.monotonic()
        with self._recording(side, part), ExitStack() as cleanup:
            cluster = new_cluster(side)
            cleanup.callback(cluster.down)
            cluster.up(machines)
            self.results.versions[side] = cluster.version()
            note(f"{side}, {part}: {self.results.versions[side]}")
            for row, value in measure(cluster):
                self._add(side, row, value)
        note(f"{side}, {part}: took {time.monotonic() - began:.0f} s")

    def _run_idle_machines(self) -> None:
        began = time.monotonic()
        clusters, windows = {}, {}
        with ExitStack() as cleanup:
            for side in self._sides:
                with self._recording(side, "idle"), ExitStack() as on_failure:
                    cluster = new_cluster(side)
                    on_failure.callback(cluster.down)
                    idle_machine.start(cluster)
                    self.results.versions[side] = cluster.version()
                    cleanup.enter_context(on_failure.pop_all())
                    clusters[side] = cluster
            if not clusters:
                return
            time.sleep(idle_machine.REST)
            for side, cluster in clusters.items():
                with self._recording(side, "idle"):
                    windows[side] = idle_machine.Window(cluster)
            time.sleep(idle_machine.WINDOW)
            for side, window in windows.items():
                with self._recording(side, "idle"):
                    for row, value in window.rows().items():
                        self._add(side, row, value)
        note(f"idle: took {time.monotonic() - began:.0f} s")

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
