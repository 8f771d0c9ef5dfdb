"""The question before a take-over or a hand-back, and their independence of the terminal afterwards."""

import io
import os
import select
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo, replace_stream


def ask(command: str, question: str) -> None:
    """Return if the user agrees. Raises CommandFailed."""
    if not sys.stdin.isatty():
        raise CommandFailed(f"nothing was changed: {command} asks first, and there is no terminal: add --yes")
    # The question blocks the event loop, so the loop's own handler of Ctrl-C would have no effect.
    former = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        if not click.confirm(question, err=True):
            raise CommandFailed("nothing was changed")
    finally:
        signal.signal(signal.SIGINT, former)


def outlive_terminal(log: Path) -> None:
    """Ignore a hang-up until the process ends. Output that can no longer be written is appended to `log`."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        stream.flush()
        with suppress(io.UnsupportedOperation):
            output = io.BufferedWriter(_Output(stream.fileno(), log))
            replace_stream(name, io.TextIOWrapper(output, stream.encoding, stream.errors, line_buffering=True))
    echo(f"If the terminal hangs up, the command goes on, and writes to {log}")


class _Output(io.FileIO):
    """A standard stream that never fails. SSH without a terminal sends no signal, so only a write shows the loss."""

    def __init__(self, descriptor: int, log: Path) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._log = log

    def write(self, data: Any, /) -> int:
        with suppress(OSError):
            return super().write(data)
        with suppress(OSError):
            self._redirect()
            return super().write(data)
        return len(data)

    def _redirect(self) -> None:
        """Redirect this stream, and the other one if its reader is gone too."""
        poll = select.poll()
        for descriptor in (1, 2):
            poll.register(descriptor, select.POLLERR | select.POLLHUP)
        lost = {self.fileno(), *(descriptor for descriptor, _ in poll.poll(0))}
        log = os.open(self._log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            for descriptor in lost:
                os.dup2(log, descriptor)
        finally:
            os.close(log)
