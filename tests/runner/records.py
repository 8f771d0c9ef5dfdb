"""The record of a test run: one line of JSON for each test, in a folder for each suite and a file for each queue."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

FOLDER = Path("build/tests")


@dataclass
class Result:
    """The outcome and cost of one test. Shared fixtures count for the tests that set them up and tear them down."""

    test: str
    slow: bool = False
    # "passed", "failed" or "skipped". The runner changes "failed" to "flaky" if the test then passes alone.
    outcome: str = "passed"
    skip_reason: str = ""
    # Includes setup and teardown.
    seconds: float = 0.0
    setup_seconds: float = 0.0
    cpu_seconds: float = 0.0

    @property
    def file(self) -> str:
        return self.test.partition("::")[0]


def append(record: Path, *results: Result) -> None:
    with record.open("a") as file:
        for result in results:
            fields = {name: round(one, 3) if isinstance(one, float) else one for name, one in asdict(result).items()}
            print(json.dumps(fields), file=file)


def read(*records: Path) -> list[Result]:
    """Return the results in these files. A missing file has none."""
    return [Result(**json.loads(line)) for one in records if one.exists() for line in one.read_text().splitlines()]
