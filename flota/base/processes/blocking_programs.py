"""Runs a program to completion in the calling thread. For threads and the command line, on any operating system.

Code on an event loop uses programs.py.
"""

import subprocess
from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Result(NamedTuple):
    """A program's exit status (negative for a signal) and output."""

    code: int
    stdout: bytes
    stderr: bytes

    @property
    def output(self) -> str:
        """Standard output as text."""
        return self.stdout.decode(errors="replace")

    @property
    def errors(self) -> str:
        """Standard error as text, without surrounding white space."""
        return self.stderr.decode(errors="replace").strip()

    @property
    def last_error(self) -> str:
        """The last line of standard error, or the exit status if there is none."""
        return self.errors.splitlines()[-1] if self.errors else f"exit status {self.code}"


def run(
    command: Sequence[str],
    *,
    timeout: float,
    input: str = "",
    env: Mapping[str, str] | None = None,
    stderr: int = subprocess.PIPE,
) -> Result:
    """Run a program and return its result.

    Raises OSError if it cannot be started, and TimeoutError (an OSError) after killing it at the timeout.
    """
    try:
        done = subprocess.run(
            command, input=input.encode(), stdout=subprocess.PIPE, stderr=stderr, env=env, timeout=timeout, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise TimeoutError(str(error)) from None
    return Result(done.returncode, done.stdout, done.stderr or b"")
