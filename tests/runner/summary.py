"""The last lines of a test run: where its CPU time went, what was skipped, and what passed only when run again."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import PurePath

import pytest

from tests.runner.records import Result

# Folders with a smaller share of the CPU time have one row together.
_MIN_SHARE = 0.01
_MAX_FOLDERS_NAMED = 4


def print_list(title: str, lines: Sequence[str]) -> None:
    if lines:
        print(f"\n{title}", *lines, sep="\n  ", flush=True)


def print_flaky(tests: Sequence[str]) -> None:
    print_list("FLAKY: failed, then passed alone. Each has a defect, in the test or in flota:", tests)


def _folder(test: str) -> str:
    return "/".join(PurePath(test.partition("::")[0]).parent.parts[:3])


def _cpu_seconds(results: Iterable[Result]) -> float:
    return sum(result.cpu_seconds for result in results)


def cpu_table(results: Sequence[Result]) -> list[str]:
    """Return a row for each folder, the most expensive first."""
    by_folder = defaultdict(list)
    for result in results:
        by_folder[_folder(result.test)].append(result)
    threshold = _MIN_SHARE * _cpu_seconds(results)
    rows = defaultdict(list)
    for folder, tests in sorted(by_folder.items(), key=lambda pair: -_cpu_seconds(pair[1])):
        rows[folder if _cpu_seconds(tests) >= threshold else "other folders"] += tests
    return [f"{_cpu_seconds(tests):5.0f} s {len(tests):6} tests  {folder}" for folder, tests in rows.items()]


def skip_reason(report: pytest.TestReport) -> str:
    return report.longrepr[2].removeprefix("Skipped: ") if isinstance(report.longrepr, tuple) else "expected to fail"


def skips(skipped: Iterable[tuple[str, str]]) -> list[str]:
    """Return a line for each reason, given pairs of a test and the reason why it was skipped."""
    by_reason = defaultdict(list)
    for test, reason in skipped:
        by_reason[reason].append(test)
    lines = []
    for reason, tests in sorted(by_reason.items()):
        folders = sorted({_folder(test) for test in tests})
        where = ", ".join(folders) if len(folders) <= _MAX_FOLDERS_NAMED else f"{len(folders)} folders"
        subject = tests[0] if len(tests) == 1 else f"{len(tests)} tests in {where}"
        lines.append(f"{subject}: {reason}")
    return lines
