"""`make test-full`: run the parts of tests/parts.py that have not passed on this commit, and list the state of all.

A failed part does not stop the later ones. Within a part, test files that have passed on this commit do not run again.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Sequence

from tests import parts
from tests.runner import history, summary


def _parse() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser("python -m tests.runner.full", description=__doc__, allow_abbrev=False)
    parser.add_argument("parts", nargs="*", choices=parts.NAMES, help="default: all")
    parser.add_argument("--list", action="store_true", help="run nothing")
    parser.add_argument("--jobs", default="6")
    parser.add_argument("--unit-jobs", default="2")
    settings = parser.parse_args()
    return settings, [f"--jobs={settings.jobs}", f"--unit-jobs={settings.unit_jobs}"]


def _tests_with(outcome: str, commit: str | None) -> list[str]:
    outcomes = history.outcomes(history.record_of(commit)) if commit else {}
    return sorted(test for test, latest in outcomes.items() if latest == outcome)


def _state(part: str, commit: str | None) -> str:
    runs = [run for run in history.runs_of(part) if run.commit == commit]
    if not runs:
        return "not run"
    return "passed" if runs[-1].passed else "failed"


def _succeeds(command: Sequence[str]) -> bool:
    # With CI set, a test that lacks a tool fails. Otherwise a part could pass by skipping its tests.
    environment = os.environ | {"CI": "true"} | dict.fromkeys(history.NARROWING, "")
    # The runner would take SIGINT for Ctrl-C, and wait for its tests.
    process = subprocess.Popen(["setpriv", "--pdeathsig", "TERM", *command], env=environment)
    try:
        return process.wait() == 0
    finally:
        # After Ctrl-C, the command removes its labs.
        process.wait()


def _run_part(part: str, options: Sequence[str]) -> bool:
    """Run a part unless it has passed on this commit. Return whether it has passed."""
    commit, started = history.current_commit(), time.monotonic()
    if _state(part, commit) == "passed":
        return True
    print(f"\n=== {part}", flush=True)
    passed = _succeeds(parts.COMMANDS.get(part) or [sys.executable, "-m", "tests.runner", f"--part={part}", *options])
    if commit and commit == history.current_commit():
        history.add_part(history.PartRun(part, commit, passed, round((time.monotonic() - started) / 60, 1)))
    elif commit:
        print(f"The result of {part} is not kept, because the files or the commit have changed meanwhile.", flush=True)
    return passed


def _row(part: str, commit: str | None, unrecorded: str | None) -> str:
    state = unrecorded or _state(part, commit)
    passes = [run for run in history.runs_of(part) if run.passed]
    last_pass = f"last passed on {passes[-1].commit}, in {passes[-1].minutes} minutes" if passes else ""
    return f"{part:14}{state:9}{last_pass}".rstrip()


def _print_states(passed: dict[str, bool]) -> None:
    commit = history.current_commit()
    unrecorded = {} if commit else {part: "passed" if has_passed else "failed" for part, has_passed in passed.items()}
    title = f"Parts on {commit}:" if commit else "Parts on uncommitted files, whose results are not kept:"
    summary.print_list(title, [_row(part, commit, unrecorded.get(part)) for part in parts.NAMES])
    failed_parts = {part for part in parts.NAMES if _state(part, commit) == "failed"}
    summary.print_list("Failed:", [test for test in _tests_with("failed", commit) if parts.of(test) & failed_parts])
    summary.print_flaky(_tests_with("flaky", commit))


def main() -> int:
    settings, options = _parse()
    passed = {}
    try:
        for part in [] if settings.list else settings.parts or parts.NAMES:
            passed[part] = _run_part(part, options)
    except KeyboardInterrupt:
        return 1
    finally:
        _print_states(passed)
    return 0 if all(passed.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
