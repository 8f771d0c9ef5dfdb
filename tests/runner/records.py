"""The record of a test run: one line of JSON for each test, in a folder for each suite and a file for each queue."""

import json
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

FOLDER = Path("build/tests")


@dataclass
class Result:
    """The outcome and cost of one test. Shared fixtures count for the tests that set them up and tear them down."""

    test: str
    slow: bool = False
    # "passed", "failed", "skipped" or "not run". A test that has failed and then passed is "flaky".
    outcome: str = "passed"
    skip_reason: str = ""
    # Includes setup and teardown.
    seconds: float = 0.0
    setup_seconds: float = 0.0
    cpu_seconds: float = 0.0

    @property
    def file(self) -> str:
        return self.test.partition("::")[0]


def selection_of(record: Path) -> Path:
    """Return the file that lists the tests which a queue is to run."""
    return record.with_suffix(".selected")


def is_complete(record: Path) -> bool:
    """Whether a queue has collected its tests, and has a result for each. pytest's exit status tells neither."""
    selection = selection_of(record)
    decided = {result.test for result in read(record) if result.outcome != "not run"}
    return selection.exists() and decided.issuperset(json.loads(selection.read_text()))


def append(record: Path, result: Result) -> None:
    fields = {name: round(value, 3) if isinstance(value, float) else value for name, value in asdict(result).items()}
    with record.open("a") as file:
        print(json.dumps(fields), file=file)


def read(*records: Path) -> list[Result]:
    """Return the results in these files. A missing file has none."""
    return [Result(**fields) for record in records for fields in json_lines(record)]


def json_lines(file: Path) -> list[dict[str, Any]]:
    try:
        return list(map(json.loads, file.read_text().splitlines())) if file.exists() else []
    except json.JSONDecodeError:
        sys.exit(f"{file} is damaged, as by a full disk: delete {FOLDER}")
