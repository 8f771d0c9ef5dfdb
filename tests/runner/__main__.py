"""Run tests in queues, run failed cluster tests again, and print the totals.

Each queue is a pytest session that collects only its own tests. Unit tests and simulations run first, because they
report failures soonest. Only the one lab of the journeys runs beside them: the processes of several labs would leave
them a few percent of a core.

In a long run of the whole tree, the simulations run from the start, in the CPU time that the other queues leave idle.
Labs fail if they must compete for a core. Simulations can wait: their time is virtual.

A cluster test shares the machine with other labs, which can cause a timeout. A failed one therefore runs once more,
alone. If anything else failed, no test runs again.
"""

import argparse
import os
import shutil
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

from tests import parts
from tests.runner import history, records, summary
from tests.runner.processes import BackgroundQueue, run
from tests.runner.records import Result
from tests.suites import CLUSTER_FOLDERS, JOURNEYS, SUITES

# Makes a background command yield to all others. Linux may first divide CPU time among sessions: sched(7), "autogroup".
_IDLE = ("sh", "-c", 'echo 19 2>/dev/null >/proc/self/autogroup; exec chrt --idle 0 "$@"', "sh")
# A test at that priority may get no CPU time until the others end, so its timeout exceeds a whole run of CI.
# A limit on each process's CPU seconds ends a simulation that hangs; pytest-xdist then reports that test as failed.
_IDLE_TIMEOUT = 7200
_CPU_LIMIT = ("prlimit", "--cpu=1500")
_SIMULATIONS = "tests/simulation"
# The only cluster tests of these suites are the journeys.
_SHORT_SUITES = ("core", "short")
_TITLES = {"cluster": "cluster tests", "unit": "unit tests and simulations", "simulation": "simulations"}


def _parse() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(
        "python -m tests.runner",
        epilog="Other arguments are paths of tests, and options of pytest.",
        allow_abbrev=False,
    )
    parser.add_argument("--suite", choices=SUITES, default="all")
    parser.add_argument("--jobs", default="6", help="the most cluster tests that run at a time")
    parser.add_argument("--unit-jobs", default="2", help="how many unit tests and simulations run at a time")
    parser.add_argument("--no-cluster", action="store_true", help="run only unit tests and simulations")
    parser.add_argument("--part", choices=parts.TESTS, help="run its files that have not passed on this commit")
    return parser.parse_known_args()


def _path(argument: str) -> Path:
    return Path(os.path.relpath(argument.partition("::")[0] or os.devnull))


def _is_cluster_test(test: str) -> bool:
    return any(_path(test).is_relative_to(folder) for folder in CLUSTER_FOLDERS)


def _pytest(record: Path, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "pytest", "-p", "tests.runner.plugin", f"--record={record}.jsonl", *arguments]


def _queues(settings: argparse.Namespace, arguments: Sequence[str], output: Path) -> dict[str, list[str]]:
    """Return the command of each queue to which `arguments` give tests."""
    paths = [one for one in arguments if _path(one).is_relative_to("tests") or _path(one) == Path()]
    options = [f"--suite={settings.suite}", *(one for one in arguments if one not in paths)]
    is_short = settings.suite in _SHORT_SUITES
    queues = {}
    if not paths or any(Path("tests").is_relative_to(_path(one)) for one in paths):
        cluster = [folder for folder in ([JOURNEYS] if is_short else CLUSTER_FOLDERS) if Path(folder).exists()]
        unit = ["tests", *(f"--ignore={folder}" for folder in CLUSTER_FOLDERS)]
        if not is_short:
            unit.append(f"--ignore={_SIMULATIONS}")
            idle_options = "-n", "2", "--dist=worksteal", f"--override-timeout={_IDLE_TIMEOUT}"
            queues["simulation"] = _pytest(output / "simulation", *idle_options, *options, _SIMULATIONS)
    else:
        cluster = [one for one in paths if _is_cluster_test(one)]
        unit = [one for one in paths if one not in cluster]
        if cluster and settings.no_cluster:
            sys.exit(f"{cluster[0]} needs root and real daemons: run it with make test")
    if unit:
        queues["unit"] = _pytest(output / "unit", "-n", settings.unit_jobs, "--dist=worksteal", *options, *unit)
    if cluster and not settings.no_cluster:
        jobs = "0" if is_short else settings.jobs
        distribution = "-n", jobs, "--dist=loadgroup", "--no-loadscope-reorder", f"--slots={output}/slots"
        queues["cluster"] = _pytest(output / "cluster", *distribution, *options, *cluster)
    return queues


def _run_queues(queues: dict[str, list[str]], output: Path, *, together: bool) -> dict[str, int]:
    """Return the exit status of each queue. The unit tests run first, or `together` with the cluster tests."""
    if together and len(queues) > 1:
        with closing(BackgroundQueue("cluster", queues["cluster"], output)) as cluster:
            status = run(queues["unit"])
            if status == pytest.ExitCode.INTERRUPTED:
                cluster.close()
            return {"unit": status, "cluster": cluster.wait()}
    statuses = {}
    for name, command in queues.items():
        statuses[name] = run(command)
        if statuses[name] == pytest.ExitCode.INTERRUPTED:
            break
    return statuses


def _errors(statuses: dict[str, int]) -> dict[str, int]:
    """Return the statuses that fail the run. A single queue may be empty."""
    return {name: status for name, status in statuses.items() if status not in (0, pytest.ExitCode.NO_TESTS_COLLECTED)}


def _finish(simulations: BackgroundQueue, arguments: Sequence[str], *, has_failed: bool) -> dict[str, int]:
    """Wait for the simulations, unless the run has already failed. Return their status if it fails the run."""
    if has_failed and simulations.is_running:
        simulations.close()
        return {}
    status = simulations.wait()
    is_filtered = any(argument.startswith(("-k", "-m")) for argument in arguments)
    if not status or (is_filtered and status == pytest.ExitCode.NO_TESTS_COLLECTED):
        return {}
    return {"simulation": status}


def _tests_with(outcome: str, results: Sequence[Result]) -> list[str]:
    return sorted({result.test for result in results if result.outcome == outcome})


def main() -> int:
    settings, arguments = _parse()
    commit = history.current_commit()
    output = records.FOLDER / (f"parts/{settings.part}" if settings.part else settings.suite)
    if settings.part:
        arguments += parts.TESTS[settings.part]
        arguments += [f"--resume={history.record_of(commit).absolute()}"] if commit else []
    queues = _queues(settings, arguments, output)
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    started = time.monotonic()
    names = list(queues)
    with ExitStack() as stack:
        simulations = None
        if command := queues.pop("simulation", None):
            simulations = BackgroundQueue("simulation", [*_IDLE, *_CPU_LIMIT, *command], output)
            stack.enter_context(closing(simulations))
        results, errors = _run_and_repeat(queues, output, together=settings.suite in _SHORT_SUITES)
        if simulations:
            errors |= _finish(simulations, arguments, has_failed=bool(errors))
            results += records.read(output / "simulation.jsonl")
    if commit and commit == history.current_commit():
        history.add_tests(commit, results)
    incomplete = [name for name in names if not records.is_complete(output / f"{name}.jsonl")]
    summary.print_list("Not run to the end:", [_TITLES[name] for name in incomplete])
    _report(results, errors, output, (time.monotonic() - started) / 60)
    # All files of a part may have passed in earlier runs.
    return 1 if errors or incomplete or not (results or settings.part) else 0


def _run_and_repeat(
    queues: dict[str, list[str]], output: Path, *, together: bool
) -> tuple[list[Result], dict[str, int]]:
    """Run the queues, and then their failed cluster tests. Return the results, and the statuses that fail the run."""
    errors = _errors(_run_queues(queues, output, together=together))
    results = records.read(*(output / f"{name}.jsonl" for name in queues))
    failed = _tests_with("failed", results)
    if not failed or errors != {"cluster": pytest.ExitCode.TESTS_FAILED}:
        return results, errors
    summary.print_list("Running again, alone:", failed)
    status = run(_pytest(output / "again", *failed))
    # A test that skips itself the second time has not passed.
    flaky = _tests_with("passed", records.read(output / "again.jsonl"))
    results = [replace(result, outcome="flaky") if result.test in flaky else result for result in results]
    return results, errors if status or _tests_with("failed", results) else {}


def _report(results: Sequence[Result], errors: dict[str, int], output: Path, minutes: float) -> None:
    failed, repeated = _tests_with("failed", results), records.read(output / "again.jsonl")
    summary.print_list("CPU time:", summary.cpu_table(results))
    skipped = [(result.test, result.skip_reason) for result in results if result.outcome == "skipped"]
    summary.print_list("Skipped:", summary.skips(skipped))
    summary.print_list("Failed twice:" if any(result.test in failed for result in repeated) else "Failed:", failed)
    summary.print_list("Did not succeed:", [f"{_TITLES[name]} (exit status {one})" for name, one in errors.items()])
    outcomes = Counter(result.outcome for result in results)
    cpu_minutes = sum(result.cpu_seconds for result in results) / 60
    print(f"\n{len(repeated)} run again; {minutes:.1f} minutes, {cpu_minutes:.1f} CPU minutes in tests ({output})")
    print(f"{outcomes['passed'] + outcomes['flaky']} passed, {len(failed)} failed, {outcomes['skipped']} skipped")
    summary.print_flaky(_tests_with("flaky", results))


if __name__ == "__main__":
    sys.exit(main())
