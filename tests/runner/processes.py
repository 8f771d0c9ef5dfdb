"""Runs the command of a queue, in the foreground or beside the others. No command outlives the runner."""

import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

# A command is interrupted if the runner dies.
_FOREGROUND = ("setpriv", "--pdeathsig", "INT")
# A background command has a low priority, and ends with the runner.
_BACKGROUND = ("setpriv", "--pdeathsig", "TERM", "nice", "-n", "5")


def run(command: Sequence[str]) -> int:
    process = subprocess.Popen([*_FOREGROUND, *command])
    try:
        return process.wait()
    except KeyboardInterrupt:
        # The terminal has also interrupted the command, which now removes its labs.
        return process.wait() or pytest.ExitCode.INTERRUPTED


class BackgroundQueue:
    """A queue that runs beside the others. Its output is printed by `wait`, so that outputs do not mix."""

    def __init__(self, name: str, command: Sequence[str], output: Path) -> None:
        self._name, self._log = name, output / f"{name}.log"
        with self._log.open("w") as log:
            self._process = subprocess.Popen([*_BACKGROUND, *command], stdout=log, stderr=log, start_new_session=True)

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def wait(self) -> int:
        if self.is_running:
            print(f"\nWaiting for the {self._name} tests ({self._log})", flush=True)
        try:
            status = self._process.wait()
        except KeyboardInterrupt:
            self.close()
            status = pytest.ExitCode.INTERRUPTED
        print(f"\n{self._name}:\n{self._log.read_text(errors='replace')}", flush=True)
        return status

    def close(self) -> None:
        """Interrupt the queue if it still runs, and let it remove its labs."""
        if self.is_running:
            os.killpg(self._process.pid, signal.SIGINT)
            self._process.wait()
