"""Compare the latency of flota's CLI with Docker's: `python -m bench.clients.cli`, as root.

Each process is timed from start to exit against the same lab. flota's CLI uses the daemon's socket, and Docker's uses
the Docker API socket. The runs are interleaved, so that background load affects all clients equally.
"""

import argparse
import compileall
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.comparison import newest_docker
from flota.lab import Lab

ROOT = Path(__file__).parents[2]
FLOTA = str(Path(sys.executable).with_name("flota"))
# The newest client, which `make setup` fetches.
LATEST_DOCKER = ROOT / ".cache/buildx/bin/docker"
SERVICES, TASKS = 10, 2
COMMANDS = ("service ls", "node ls", "service ps s1", "service inspect s1", "--help")
COMPLETED = "service ps s"
# Goals: a command's maximum time as a multiple of Docker's, and a shell completion's maximum time in milliseconds.
FACTOR, COMPLETION = 2.0, 50.0


class Run(NamedTuple):
    """A command line; its output must contain `expected`."""

    argv: Sequence[str]
    expected: str
    variables: Mapping[str, str] = {}


def milliseconds(run: Run, variables: Mapping[str, str]) -> float:
    """Time one command. Raises RuntimeError if it fails or its output lacks the expected text."""
    start = time.perf_counter()
    done = subprocess.run(run.argv, capture_output=True, text=True, env={**variables, **run.variables}, check=False)
    taken = time.perf_counter() - start
    if done.returncode or run.expected not in done.stdout + done.stderr:
        raise RuntimeError(f"{' '.join(run.argv)}: {done.stderr or done.stdout}")
    return taken * 1000


def medians(runs: Sequence[Run], rounds: int, variables: Mapping[str, str]) -> list[float]:
    """Return each command's median time in milliseconds, over interleaved rounds after one warm-up round."""
    times = [[milliseconds(run, variables) for run in runs] for _ in range(rounds + 1)]
    return [statistics.median(column) for column in zip(*times[1:], strict=True)]


def completions(flota: str, dockers: Sequence[str], variables: Mapping[str, str]) -> list[Run]:
    """Return the completion commands to time. Skips older Docker clients, which complete in a shell script."""
    words = COMPLETED.split()
    shell = {"_FLOTA_COMPLETE": "bash_complete", "COMP_WORDS": f"flota {COMPLETED}", "COMP_CWORD": str(len(words))}
    offers = (
        subprocess.run([one, "__complete", *words], capture_output=True, env=variables, check=False) for one in dockers
    )
    able = [one for one, offered in zip(dockers, offers, strict=True) if b"s1" in offered.stdout]
    return [Run([flota], "s1", shell), *(Run([docker, "__complete", *words], "s1") for docker in able)]


def report(flota: str, dockers: Sequence[str], rounds: int, variables: Mapping[str, str]) -> bool:
    """Print the table and return whether all goals were met. The first Docker client is the baseline."""
    versions = [subprocess.check_output([one, "--version"], text=True).split()[2].strip(",") for one in dockers]
    print(f"medians of {rounds} runs, in milliseconds; {SERVICES} services with {TASKS} tasks each\n")
    print(f"{'':<22}{'flota':>8}{'aim':>8}" + "".join(f"{f'docker {one}':>24}" for one in versions))

    def row(name: str, runs: Sequence[Run], aim: float | None = None) -> bool:
        own, *others = medians(runs, rounds, variables)
        aim = FACTOR * others[0] if aim is None else aim
        by_client = {run.argv[0]: f"{value:.0f}" for run, value in zip(runs[1:], others, strict=True)}
        cells = "".join(f"{by_client.get(docker, ''):>24}" for docker in dockers)
        print(f"{name:<22}{own:>8.0f}{f'{aim:.0f}' if aim else '':>8}{cells}", flush=True)
        return not aim or own <= aim

    met = [row("python -c pass", [Run([sys.executable, "-c", "pass"], "")], aim=0)]
    for command in COMMANDS:
        expected = {"node ls": "m1", "--help": "Usage"}.get(command, "s1")
        met.append(row(command, [Run([program, *command.split()], expected) for program in (flota, *dockers)]))
    met.append(row("completion of a name", completions(flota, dockers, variables), COMPLETION))
    return all(met)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.clients.cli", description=__doc__)
    parser.add_argument("--runs", type=int, default=15, help="of each command (15)")
    parser.add_argument("--docker", action="append", metavar="PATH", help="a client of Docker to compare with")
    parser.add_argument("--flota", default=FLOTA, metavar="PATH", help="an installed flota instead of the checkout's")
    given = parser.parse_args()
    dockers = given.docker or [str(path) for path in (newest_docker.client(), LATEST_DOCKER) if path.exists()]
    # Precompile the bytecode, as an installation does.
    for folder in ("flota", "proto", "stacks"):
        compileall.compile_dir(ROOT / folder, quiet=1)
    with Lab.up(f"cli-{os.getpid()}", managers=1, workers=1) as lab:
        manager = lab.nodes["m1"]
        for number in range(SERVICES):
            flags = ("--name", f"s{number}", "--replicas", str(TASKS), "--update-monitor", "0s", "--quiet")
            manager.flota("service", "create", *flags, "busybox", "sleep", "3600")
        met = report(given.flota, dockers, given.runs, os.environ | manager.environment())
    if not met:
        print("\nan aim was missed", file=sys.stderr)
    return int(not met)


if __name__ == "__main__":
    sys.exit(main())
