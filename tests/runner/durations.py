"""The table of durations, by which the queues put long tests first, and of the CPU time that each file takes.

    python -m tests.runner.durations [FOLDER]

updates the table from the record of a run (default: the last one), and prints the files that used the most CPU time.
The table lists files rather than tests, so renaming a test does not outdate it. An old row only makes a run longer.
"""

import sys
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from tests.runner import records
from tests.runner.records import Result

TABLE = Path(__file__).with_name("durations.txt")
_HEADER = (
    "# Written by `make durations`. File, kind of test, seconds of the average and the longest test, CPU seconds.\n"
)
_FILES_SHOWN = 30


class Duration(NamedTuple):
    """Seconds that the short tests or the slow tests of one file take."""

    average: float
    longest: float
    # Of all these tests together.
    cpu: float = 0


# The key is the file, and whether the tests are marked `slow`.
type Table = dict[tuple[str, bool], Duration]
_DEFAULTS = {False: Duration(1, 1), True: Duration(60, 60)}


def load() -> Table:
    rows = [line.split() for line in TABLE.read_text().splitlines()[1:]] if TABLE.exists() else []
    return {(file, kind == "slow"): Duration(*map(float, seconds)) for file, kind, *seconds in rows}


def estimate(table: Table, file: str, slow: bool) -> Duration:
    return table.get((file, slow), _DEFAULTS[slow])


def updated(table: Table, results: Iterable[Result]) -> Table:
    """Return the table with new rows for the files in `results`. Files with only very short tests need no row."""
    passed = defaultdict(list)
    for result in results:
        if result.outcome == "passed":
            passed[result.file, result.slow].append(result)
    rows = table | {key: _duration_of(tests) for key, tests in passed.items()}
    return {(file, slow): row for (file, slow), row in rows.items() if slow or max(row.longest, row.cpu) >= 3}


def _duration_of(tests: list[Result]) -> Duration:
    seconds = [test.seconds for test in tests]
    return Duration(sum(seconds) / len(seconds), max(seconds), sum(test.cpu_seconds for test in tests))


def _save(table: Table) -> None:
    lines = [
        f"{file} {'slow' if slow else 'short'} {row.average:.1f} {row.longest:.0f} {row.cpu:.0f}\n"
        for (file, slow), row in sorted(table.items())
        if Path(file).exists()
    ]
    TABLE.write_text(_HEADER + "".join(lines))


def _print_costs(results: list[Result]) -> None:
    by_file = defaultdict(list)
    for result in results:
        by_file[result.file].append(result)
    files = sorted(by_file.items(), key=lambda pair: -sum(result.cpu_seconds for result in pair[1]))
    print("CPU s  wall s  tests")
    for name, tests in [*files[:_FILES_SHOWN], ("all files", results)]:
        cpu, wall = sum(test.cpu_seconds for test in tests), sum(test.seconds for test in tests)
        print(f"{cpu:5.0f} {wall:7.0f} {len(tests):6}  {name}")


def main(folder: Path = records.FOLDER) -> None:
    files = sorted(folder.rglob("*.jsonl"), key=lambda file: file.stat().st_mtime)
    # Of a test that several runs have recorded, the latest result counts.
    results = list({result.test: result for result in records.read(*files)}.values())
    if not results:
        sys.exit(f"{folder} has no record of a test run: run the tests first")
    _save(updated(load(), results))
    _print_costs(results)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
