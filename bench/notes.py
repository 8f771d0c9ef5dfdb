"""A benchmark's progress, which goes to standard error. Its figures go to standard output."""

import sys


def note(line: str) -> None:
    print(f"· {line}", file=sys.stderr, flush=True)
