"""Runs the cluster tests that failed in the last run of pytest once more, alone, and names them (`make test`).

Real daemons share the machine with the tests beside them, so a timeout may have another cause. Unit tests and
simulations have no such excuse: if one of them failed, nothing is run again.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

_FAILED = Path(".pytest_cache/v/cache/lastfailed")
_CLUSTER_TESTS = ("tests/cluster/", "tests/released/")


def _failed() -> list[str]:
    # pytest's own --last-failed takes a test whose group pytest-xdist has added to its name for another one.
    known = json.loads(_FAILED.read_text()) if _FAILED.exists() else {}
    return sorted({re.sub(r"@[\w.-]+$", "", name) for name in known})


def _list(title: str, tests: list[str]) -> None:
    print(f"\n{title}", *tests, sep="\n  ", flush=True)


def main() -> int:
    """The exit status is 0 only if all failed tests were cluster tests, and pass now."""
    failed = _failed()
    if not failed:
        return 1
    if others := [name for name in failed if not name.startswith(_CLUSTER_TESTS)]:
        _list("Failed, and not run again because they are no cluster tests:", others)
        return 1
    _list("Running again, alone:", failed)
    status = subprocess.run([sys.executable, "-m", "pytest", "--cache-clear", *failed], check=False).returncode
    twice = _failed()
    if once := [name for name in failed if name not in twice and (twice or not status)]:
        _list("FLAKY: failed, then passed alone. Each has a defect, in the test or in flota:", once)
    if twice:
        _list("Failed twice:", twice)
    return status


if __name__ == "__main__":
    sys.exit(main())
