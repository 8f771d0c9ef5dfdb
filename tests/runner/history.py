"""What has passed on which commit, so that `make test-full` continues where it stopped.

Only a run on an unchanged commit counts. The results of single tests are kept for one commit, those of parts for all.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from tests import parts
from tests.runner import records
from tests.runner.records import Result

_TESTS = records.FOLDER / "commit"
_PARTS = records.FOLDER / "parts.txt"
# These variables of the environment can leave out tests, or rows within a test.
NARROWING = ("PYTEST_ADDOPTS", "PROBLEM_CODES")


@dataclass(frozen=True)
class PartRun:
    """One run of a part of the full run."""

    part: str
    commit: str
    passed: bool
    minutes: float = 0.0


def current_commit() -> str | None:
    """Return the commit that is checked out, or None if any file differs from it."""
    if not shutil.which("git"):
        return None
    head = subprocess.run(["git", "rev-parse", "--short=12", "HEAD"], capture_output=True, text=True)
    changes = subprocess.run(["git", "status", "--porcelain", "--untracked-files=normal"], capture_output=True)
    if head.returncode or changes.returncode or changes.stdout:
        return None
    return head.stdout.strip()


def record_of(commit: str) -> Path:
    return _TESTS / f"{commit}.jsonl"


def add_tests(commit: str, results: Sequence[Result]) -> None:
    """Record the results of any run. A failed test also fails its part, which may have passed before."""
    if any(map(os.environ.get, NARROWING)):
        results = [result for result in results if result.outcome == "failed"]
    record = record_of(commit)
    if not record.exists():
        shutil.rmtree(_TESTS, ignore_errors=True)
        _TESTS.mkdir(parents=True)
    has_failed = {test for test, outcome in outcomes(record).items() if outcome in ("failed", "flaky")}
    for result in results:
        is_flaky = result.outcome == "passed" and result.test in has_failed
        records.append(record, replace(result, outcome="flaky") if is_flaky else result)
    for part in {part for result in results if result.outcome == "failed" for part in parts.of(result.test)}:
        add_part(PartRun(part, commit, passed=False))


def outcomes(record: Path) -> dict[str, str]:
    """Return the latest outcome of each test in a commit's record."""
    return {result.test: result.outcome for result in records.read(record)}


def add_part(run: PartRun) -> None:
    _PARTS.parent.mkdir(parents=True, exist_ok=True)
    with _PARTS.open("a") as file:
        print(json.dumps(asdict(run)), file=file)


def runs_of(part: str) -> list[PartRun]:
    """Return a part's runs, the oldest first."""
    runs = (PartRun(**fields) for fields in records.json_lines(_PARTS))
    return [run for run in runs if run.part == part]
