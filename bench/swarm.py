"""flota compared with a real Docker Swarm on this machine: `python -m bench.swarm [--json] [--runs N] [--only SIDE]`.

Both sides run bench/workload.py through their APIs, on three managers and two workers in network namespaces. Needs
root, and Debian's docker.io (installed when missing). Cleans up after itself. The column "limit" is the lower bound for
a row's container operations, measured in the same lab by bench/container_baseline.py. The last rows are from
bench/full_swarm.py.

A task counts as running from the time that the managers store, because polling would slow down what is measured. Memory
is read after 12 seconds without work: shared pages count by their proportional share (Pss_Anon), and mapped files once.
flota starts and removes the containers three times in each run.

The rolling update keeps two cores busy: the workers take half of its processor time, the managers a third (about 70
Raft entries), and crun the rest. Three quarters of an idle leader's time go to the manager process, which sends and
receives 13 Raft messages a second.
"""

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from bench import full_swarm
from bench.workload import LIMIT, Swarm, day
from flota.lab import LabError

# Each row's meaning, its unit, and flota's goal relative to Docker Swarm, if it has one.
ROWS: dict[str, tuple[str, str, float | None]] = {
    "init": ("swarm init", "s", 3),
    "join": ("swarm join", "s", 3),
    "create_1": ("1 replica, create → running", "s", 5),
    "create_50_first": ("the first 50 replicas after the start, create → running", "s", 8),
    "create_50": ("50 replicas, create → running", "s", 8),
    "scale_100": ("scale 50 → 100", "s", 8),
    "remove_100": ("remove 100, all containers gone", "s", 8),
    "update_20": ("rolling update, 20 by 5, no delay, monitor 0", "s", 10),
    "worker_kill": ("worker killed → its tasks run elsewhere", "s", 5),
    "leader_answer": ("leader killed → API answers", "s", 8),
    "leader_task": ("leader killed → a new task runs", "s", 8),
    "manager_rss_idle": ("memory of the manager (dockerd; flota.manager), idle", "MiB", 1),
    "manager_rss_100": ("the same, 100 tasks in the cluster", "MiB", 1),
    "node_rss_idle": ("memory of all daemons of a manager's machine, shared pages once, idle", "MiB", 1),
    "node_rss_100": ("the same, 100 tasks in the cluster", "MiB", 1),
    "idle_processor": ("processor time of all daemons of the leader's machine, idle", "%", None),
    "full_deploy": ("60 services on one network, create → running", "s", 10),
    "full_deploy_processor": ("its processor time", "s", 10),
    "full_update": ("rolling update of one service among them", "s", None),
    "full_update_processor": ("its processor time", "s", 2),
    "full_idle_processor": ("processor time of their three nodes, idle", "%", 1),
    "full_checks_processor": ("what 30 more tasks add to it, with a health check every 5 s", "%", 5),
}
# flota's goal: at most this multiple of the machine's lower bound.
OF_LIMIT = 1.5
_PACKAGE = "docker.io"
_POLICY = Path("/usr/sbin/policy-rc.d")


def install_peer() -> None:
    """Install dockerd if it is missing, without starting it. Raises RuntimeError."""
    if shutil.which("dockerd") and shutil.which("containerd"):
        return
    note(f"installing Debian's {_PACKAGE}, the peer")
    held = not _POLICY.exists()
    if held:
        _POLICY.write_text("#!/bin/sh\nexit 101\n")
        _POLICY.chmod(0o755)
    try:
        for argv in (["update", "-q"], ["install", "-qy", "--no-install-recommends", _PACKAGE]):
            environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
            done = subprocess.run(["apt-get", *argv], capture_output=True, text=True, env=environment, check=False)
            if done.returncode:
                last = (done.stderr + done.stdout).strip().splitlines()[-1:]
                raise RuntimeError(f"apt-get {argv[0]} failed: {''.join(last)}")
    finally:
        if held:
            _POLICY.unlink()


def note(line: str) -> None:
    print(f"· {line}", file=sys.stderr, flush=True)


def docker() -> Swarm:
    from bench.docker_swarm import DockerSwarm

    install_peer()
    return DockerSwarm()


def flota() -> Swarm:
    from bench.flota_swarm import FlotaSwarm

    return FlotaSwarm()


SIDES: dict[str, Callable[[], Swarm]] = {"flota": flota, "swarm": docker}


def measure(sides: list[str], runs: int) -> dict[str, dict[str, float]]:
    """Return each row's median by side. The sides alternate, because a machine's speed can vary over time."""
    days: dict[str, list[dict[str, float]]] = {side: [] for side in sides}
    for run in range(1, runs + 1):
        for side in sides:
            note(f"{side}: day {run} of {runs}")
            rows: dict[str, float] = {}
            for part in (day, full_swarm.measure):
                measured = part(SIDES[side]())
                # A later failure must not lose these figures.
                note(", ".join(f"{row} {value:.2f}" for row, value in measured.items()))
                rows |= measured
            days[side].append(rows)
    return {side: {row: statistics.median(one[row] for one in of) for row in of[0]} for side, of in days.items()}


def compared(figures: dict[str, dict[str, float]], row: str) -> dict[str, float]:
    """Return a row's computed columns: the ratio of the sides, the lower bound, and flota's multiple of that bound."""
    result = {}
    if len(figures) == len(SIDES):
        result["ratio"] = figures["swarm"][row] / figures["flota"][row]
    limit = figures.get("flota", {}).get(f"{LIMIT}{row}")
    if limit is not None:
        result |= {"limit": limit, "of_limit": figures["flota"][row] / limit}
    return result


def table(figures: dict[str, dict[str, float]]) -> str:
    lines = [("", *figures, "ratio", "goal", "limit", "times", "goal")]
    for row, (what, unit, goal) in ROWS.items():
        form = {"s": ".2f", "%": ".1f"}.get(unit, ".0f")
        cells = [f"{figures[side][row]:{form}} {unit}" for side in figures]
        more = compared(figures, row)
        ratio, times = more.get("ratio"), more.get("of_limit")
        cells.append("" if ratio is None else f"{ratio:.1f}")
        cells.append("" if ratio is None or goal is None else f"{goal:g}{'' if ratio >= goal else ' ✗'}")
        if times is not None:
            cells += [f"{more['limit']:.2f} s", f"{times:.1f}", f"{OF_LIMIT:g}{'' if times <= OF_LIMIT else ' ✗'}"]
        else:
            cells += ["", "", ""]
        lines.append((what, *cells))
    filled = [column for column in zip(*lines, strict=True) if any(column[1:])]
    lines = list(zip(*filled, strict=True))
    widths = [max(len(line[column]) for line in lines) for column in range(len(lines[0]))]
    shown = []
    for what, *cells in lines:
        padded = (f"{cell:>{width}}" for cell, width in zip(cells, widths[1:], strict=True))
        shown.append(f"{what:<{widths[0]}}   {'   '.join(padded)}".rstrip())
    return "\n".join(shown)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.swarm", description=__doc__.splitlines()[0])
    parser.add_argument("--json", action="store_true", help="one JSON object: {row: {flota, swarm, ratio, …}}")
    parser.add_argument(
        "--runs", type=int, default=1, help="runs of the workload, of which the median counts (default 1)"
    )
    parser.add_argument("--only", choices=list(SIDES), help="one side only")
    options = parser.parse_args()
    if options.runs < 1:
        parser.error(f"--runs is {options.runs}; at least 1 is needed")
    if os.geteuid() != 0:
        parser.error("root is needed: namespaces and containers are made")
    # Treat SIGTERM like Ctrl-C, so that the swarm is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        figures = measure([side for side in SIDES if options.only in (None, side)], options.runs)
    except (LabError, RuntimeError, TimeoutError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    if not options.json:
        print(table(figures))
        return 0
    result = {}
    for row, (_, _, goal) in ROWS.items():
        values = {side: figures[side][row] for side in figures} | compared(figures, row)
        if goal is not None:
            values["goal"] = goal
        result[row] = {name: round(value, 3) for name, value in values.items()}
    print(json.dumps(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
