"""flota and Docker Swarm on slow lines: `python -m bench.slow_machines.lines [--row ROW] [--only SIDE] [--level N]`.

The side "clear" is flota with `--no-encrypt-networks`, because Docker sends clear text. Otherwise all sides have
default settings, get the same calls of Docker's API, and already have the image on every node. The
lines are those of tests/cluster/lines. A row varies one property of a line that otherwise has round trips of 50 ms, a
buffer of one second, no limit on its rate and no loss. A rate or a loss applies in each direction. Needs root.

A worker *works* if it does all of this over its line, each step within a minute: it joins a manager, runs a new task,
answers a request from a task on the manager, and stays Ready for `--seconds`. Its line then drops for 5 s. It has to
keep its task, and to be Ready again.

Three managers *work* if, for `--seconds`, a follower stores a config and lists the nodes every second without a failed
call, and no task is replaced. The round trip and the loss are those between any two of them. In the row of rates, each
has a line of that rate, and one config has 400 KiB.

A row begins at the level that flota aims for. It goes on to worse lines until one fails, or to better ones until one
works. Each level is tried once, and a swarm is reused until it fails.

The row `bytes` counts the Ethernet frames on the line of one of two workers, in both directions, for twice `--seconds`
in each state, three minutes after it began. It extrapolates to 30 days. The tasks share one overlay network, publish no
port, and get no requests.

The row `shares` is flota's alone. A worker begins a move or a backup, and 5 s later another program on it begins an
upload with CUBIC. After 5 s more, the bytes of both that arrive are counted for `--seconds`. `--release` measures an
earlier release instead of the working tree.

Several processes can run side by side, each with rows or a side of its own.
"""

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench import new_swarm
from bench.comparison import newest_docker
from bench.new_swarm import SIDES
from bench.notes import note
from bench.releases import install
from bench.slow_machines.api_swarm import API_ERRORS
from bench.slow_machines.line_shares import shares
from bench.slow_machines.line_trials import Trial, Verdict, manager_trials, monthly_bytes, worker_trials
from flota.lab import LabError
from tests.cluster.lines.queueing import Line

_BASE_ROUND_TRIP = 0.05
_BYTES, _SHARES = "bytes", "shares"
# The line at a level, by the level's unit.
_LINES: dict[str, Callable[[float], Line]] = {
    "ms": lambda level: Line(round_trip=level / 1000),
    "kbit/s": lambda level: Line(_BASE_ROUND_TRIP, up=level * 1000, down=level * 1000),
    "%": lambda level: Line(_BASE_ROUND_TRIP, loss=level / 100),
}


@dataclass(frozen=True)
class Row:
    title: str
    trials: Callable[[str, float], AbstractContextManager[Trial]]
    unit: str
    # From mild to severe.
    levels: tuple[float, ...]
    first_level: float


ROWS = {
    "worker-round-trip": Row("a worker: round trip", worker_trials, "ms", (300, 1000, 2000, 4000, 8000), 2000),
    "worker-rate": Row("a worker: rate", worker_trials, "kbit/s", (10000, 2000, 500, 64, 16), 500),
    "worker-loss": Row("a worker: loss", worker_trials, "%", (2, 5, 10, 20, 40), 10),
    "managers-round-trip": Row("managers: round trip", manager_trials, "ms", (150, 600, 1000, 2000, 4000), 1000),
    "managers-rate": Row("managers: rate", manager_trials, "kbit/s", (50000, 20000, 5000, 1000, 250), 5000),
    "managers-loss": Row("managers: loss", manager_trials, "%", (2, 5, 10, 20, 40), 10),
}


def _search(levels: Sequence[float], first: float, verdict_at: Callable[[float], Verdict]) -> dict[float, Verdict]:
    """Return the verdicts of the levels from `first` up to the nearest one with the other verdict, mild to severe."""
    verdicts = {first: verdict_at(first)}
    position = levels.index(first)
    for level in levels[position + 1 :] if verdicts[first].works else reversed(levels[:position]):
        verdicts[level] = verdict_at(level)
        if verdicts[level].works != verdicts[first].works:
            break
    return {level: verdicts[level] for level in levels if level in verdicts}


def _threshold(side: str, row: Row, only_level: float | None, seconds: float) -> list[str]:
    """Return two cells: the worst level that works, and the mildest that does not."""
    trial: Trial | None = None

    def describe(level: float, verdict: Verdict) -> str:
        return f"{level:,g} {row.unit}" + (f" ({verdict.remark})" if verdict.remark else "")

    with ExitStack() as swarm:

        def verdict_at(level: float) -> Verdict:
            nonlocal trial
            began = time.monotonic()
            trial = trial or swarm.enter_context(row.trials(side, seconds))
            verdict = trial(_LINES[row.unit](level))
            outcome = f"{'works' if verdict.works else 'fails'} at {describe(level, verdict)}"
            note(f"{SIDES[side]}, {row.title}: {outcome}; {time.monotonic() - began:.0f} s")
            if not verdict.works:
                swarm.close()
                trial = None
            return verdict

        if only_level is None:
            verdicts = _search(row.levels, row.first_level, verdict_at)
        else:
            verdicts = {only_level: verdict_at(only_level)}
    working = [describe(level, verdict) for level, verdict in verdicts.items() if verdict.works]
    failing = [describe(level, verdict) for level, verdict in verdicts.items() if not verdict.works]
    return [working[-1] if working else "no level tried", failing[0] if failing else "no level tried"]


def _print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def _print_thresholds(rows: list[Row], sides: list[str], only_level: float | None, seconds: float) -> None:
    _print_row("", *(cell for side in sides for cell in (f"{SIDES[side]} works at", "fails at")))
    _print_row(*["---"] * (1 + 2 * len(sides)))
    for row in rows:
        _print_row(row.title, *(cell for side in sides for cell in _threshold(side, row, only_level, seconds)))


def _print_bytes(sides: list[str], seconds: float) -> None:
    columns = [dict(monthly_bytes(side, 2 * seconds)) for side in sides]
    _print_row("a worker, GB a month", *(SIDES[side] for side in sides))
    _print_row(*["---"] * (1 + len(sides)))
    for state in columns[0]:
        _print_row(state, *(f"{column[state] / 1e9:.2f}" for column in columns))


def _print_shares(release: str | None, seconds: float) -> None:
    name = f"line{os.getpid()}"
    with tempfile.TemporaryDirectory() as folder:
        environment = install(Path(folder, "release"), release) if release else Path(sys.prefix)
        _print_row("kB/s", "flota", "the other upload")
        _print_row(*["---"] * 3)
        for title, rates in shares(lambda: new_swarm.up(name, 1, 1, environment=environment), seconds):
            _print_row(title, *(f"{rate / 1000:,.0f}" for rate in rates))


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.slow_machines.lines", description=__doc__.splitlines()[0])
    rows = [*ROWS, _BYTES, _SHARES]
    parser.add_argument("--row", choices=rows, action="append", help="only this row; may be repeated")
    parser.add_argument("--only", choices=list(SIDES), help="one side only")
    parser.add_argument("--level", type=float, help="try only this level of one row, in ms, kbit/s or percent")
    parser.add_argument("--seconds", type=float, default=30, help="how long a line is observed (default 30)")
    parser.add_argument("--release", help=f"measure this release or commit in the row {_SHARES}")
    options = parser.parse_args()
    if options.release and options.row != [_SHARES]:
        parser.error(f"--release needs --row {_SHARES}, and no other row")
    if not 0 < options.seconds <= 3600:
        parser.error(f"--seconds is {options.seconds:g}; more than 0 and up to 3600 are allowed")
    if options.level is not None:
        if len(options.row or ()) != 1 or options.row[0] not in ROWS:
            parser.error(f"--level needs exactly one --row, other than {_BYTES} and {_SHARES}")
        highest = 100 if ROWS[options.row[0]].unit == "%" else 1_000_000
        if not 0 < options.level <= highest:
            parser.error(f"--level is {options.level:g}; more than 0 and up to {highest} are allowed")
    if os.geteuid() != 0:
        parser.error("root is needed: namespaces and containers are made")
    return options


def main() -> int:
    options = _options()
    # Treat SIGTERM like Ctrl-C, so that the swarm is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sides = [side for side in SIDES if options.only in (None, side)]
    names = options.row or [*ROWS, _BYTES, _SHARES]
    try:
        if "swarm" in sides and names != [_SHARES]:
            note(f"the peer is Docker {newest_docker.version()}")
        if rows := [ROWS[name] for name in names if name in ROWS]:
            _print_thresholds(rows, sides, options.level, options.seconds)
            print()
        if _BYTES in names:
            _print_bytes(sides, options.seconds)
            print()
        if _SHARES in names and "flota" in sides:
            _print_shares(options.release, options.seconds)
    except (LabError, RuntimeError, *API_ERRORS) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
