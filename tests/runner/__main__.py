"""Run tests in two queues at the same time, run failed cluster tests again, and print the totals.

Cluster tests mostly wait. Unit tests and simulations mostly compute, so they run in the gaps, at a lower priority.
Each queue is a pytest session that collects only its own tests.

A cluster test shares the machine with other labs, which can cause a timeout. A failed one therefore runs once more,
alone. If anything else failed, no test runs again.
"""

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.runner import records
from tests.runner.records import FOLDER, Result

_CLUSTER_FOLDERS = ("tests/cluster", "tests/released")
_MARKERS = {"short": "not slow and not soak", "slow": "slow and not soak", "all": "not soak"}
# Not lower: some unit tests start real programs, and wait for them with a timeout.
_LOW_PRIORITY = ("nice", "-n", "5")


def _parse() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        "python -m tests.runner",
        epilog="Other arguments are paths of tests, and options of pytest.",
        allow_abbrev=False,
    )
    parser.add_argument("--kind", choices=_MARKERS, default="all")
    parser.add_argument("--jobs", default="4", help="how many cluster tests run at a time")
    parser.add_argument("--unit-jobs", default="2", help="how many unit tests and simulations run at a time")
    parser.add_argument("--no-cluster", action="store_true", help="run only unit tests and simulations")
    parser.add_argument("--beside", metavar="COMMAND", help="a command that runs beside the tests, and must succeed")
    return parser.parse_known_args()


def _path(argument: str) -> Path:
    return Path(os.path.relpath(argument.partition("::")[0] or os.devnull))


def _is_cluster_test(test: str) -> bool:
    return any(_path(test).is_relative_to(folder) for folder in _CLUSTER_FOLDERS)


def _pytest(record: str, *arguments: str) -> list[str]:
    return [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "tests.runner.plugin",
        f"--record={FOLDER / record}.jsonl",
        *arguments,
    ]


def _queues(settings: argparse.Namespace, arguments: Sequence[str]) -> dict[str, list[str]]:
    """Return the command of each queue to which `arguments` give tests."""
    paths = [one for one in arguments if _path(one).is_relative_to("tests") or _path(one) == Path()]
    options = ["-m", _MARKERS[settings.kind], *(one for one in arguments if one not in paths)]
    if not paths or any(Path("tests").is_relative_to(_path(one)) for one in paths):
        cluster = [folder for folder in _CLUSTER_FOLDERS if Path(folder).exists()]
        unit = ["tests", *(f"--ignore={folder}" for folder in _CLUSTER_FOLDERS)]
    else:
        cluster = [one for one in paths if _is_cluster_test(one)]
        unit = [one for one in paths if one not in cluster]
    queues = {}
    if cluster and not settings.no_cluster:
        distribution = "-n", settings.jobs, "--dist=loadgroup", "--no-loadscope-reorder"
        queues["cluster"] = _pytest("cluster", *distribution, *options, *cluster)
    if unit:
        queues["unit"] = _pytest("unit", "-n", settings.unit_jobs, "--dist=worksteal", *options, *unit)
    return queues


def _run_in_background(name: str, command: Sequence[str]) -> int:
    """Run a command at a low priority. Its output is printed when it exits, so that outputs do not mix."""
    log = FOLDER / f"{name}.log"
    with log.open("w") as output:
        status = subprocess.call([*_LOW_PRIORITY, *command], stdout=output, stderr=output)
    print(f"\n{name}:\n{log.read_text(errors='replace')}", flush=True)
    return status


def _run_together(commands: dict[str, list[str]]) -> dict[str, int]:
    """Run the first command in the foreground and the others in the background. Return their exit statuses."""
    first, *others = commands
    with ThreadPoolExecutor() as threads:
        running = {name: threads.submit(_run_in_background, name, commands[name]) for name in others}
        return {first: subprocess.call(commands[first])} | {name: one.result() for name, one in running.items()}


def _failed(results: Sequence[Result]) -> list[str]:
    return sorted({result.test for result in results if result.outcome == "failed"})


def _print_list(title: str, lines: Sequence[str]) -> None:
    if lines:
        print(f"\n{title}", *lines, sep="\n  ", flush=True)


def main() -> int:
    settings, arguments = _parse()
    started = time.monotonic()
    queues = _queues(settings, arguments)
    if not queues:
        sys.exit("cluster tests need root and real daemons: run them with make test")
    shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True)
    statuses = _run_together(queues | ({"beside": shlex.split(settings.beside)} if settings.beside else {}))
    results = records.read(*(FOLDER / f"{name}.jsonl" for name in queues))
    failed = _failed(results)
    # One queue may be empty, as long as the other one is not.
    empty = [name for name in queues if results and statuses[name] == pytest.ExitCode.NO_TESTS_COLLECTED]
    errors = {name: status for name, status in statuses.items() if status and name not in empty}

    repeated = failed if errors == {"cluster": pytest.ExitCode.TESTS_FAILED} else []
    flaky = []
    if repeated:
        _print_list("Running again, alone:", repeated)
        # With -x, pytest stops at the first failure. The remaining tests have not run, so the run cannot pass.
        stopped_early = any(one in ("-x", "--exitfirst") or one.startswith("--maxfail") for one in arguments)
        if not subprocess.call(_pytest("again", *repeated)) and not stopped_early:
            errors = {}
        flaky = [result.test for result in records.read(FOLDER / "again.jsonl") if result.outcome == "passed"]
        failed = [test for test in failed if test not in flaky]

    _print_list("FLAKY: failed, then passed alone. Each has a defect, in the test or in flota:", flaky)
    _print_list("Failed twice:" if repeated else "Failed:", failed)
    names = {"cluster": "cluster tests", "unit": "unit tests and simulations", "beside": settings.beside}
    _print_list("Did not succeed:", [f"{names[name]} (exit status {status})" for name, status in errors.items()])
    outcomes = Counter(result.outcome for result in results)
    minutes, cpu_minutes = (time.monotonic() - started) / 60, sum(result.cpu_seconds for result in results) / 60
    print(f"\n{len(repeated)} run again; {minutes:.1f} minutes, {cpu_minutes:.1f} CPU minutes in tests ({FOLDER})")
    print(f"{outcomes['passed'] + len(flaky)} passed, {len(failed)} failed, {outcomes['skipped']} skipped")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
