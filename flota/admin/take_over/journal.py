"""Reads, writes and locks the journals of this machine's take-overs.

flota/integrations/take_over_journal.py has their content.
"""

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path

from flota.base.files import path_checks
from flota.base.files.durable_files import sync_directory, write_durably
from flota.base.files.format_versions import Unreadable, existing, json_text
from flota.integrations.take_over_journal import FOLDER, FormerState, Journal, Phase, lock_of, read_journal
from flota.terminal.failures import CommandFailed

__all__ = ["FormerState", "Journal", "Journals", "Phase"]

# The worker holds a lock for a moment, to find out whether a command is running.
_LOCK_ATTEMPTS = 10
_LOCK_PAUSE_SECONDS = 0.05


class Journals:
    """The journals of a machine. All calls block."""

    def __init__(self, state_directory: str) -> None:
        self._folder = Path(state_directory, FOLDER)

    @contextmanager
    def locked(self, stack: str) -> Iterator[None]:
        """Exclude other take-overs and hand-backs of the stack. Raises CommandFailed."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        sync_directory(self._folder.parent)
        descriptor = os.open(lock_of(self._path(stack)), os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            if not _acquire(descriptor):
                raise CommandFailed(f"another command is taking over {stack}, or handing it back: wait until it ends")
            yield
        finally:
            os.close(descriptor)

    def stacks(self) -> list[str]:
        """Return the names of the stacks that have a journal."""
        return sorted(path.stem for path in path_checks.matching(self._folder, "*.json"))

    def read(self, stack: str) -> Journal | None:
        """Return the stack's journal, if it has one. Raises CommandFailed."""
        try:
            return read_journal(self._path(stack))
        except Unreadable as error:
            raise CommandFailed(str(error)) from None

    def write(self, stack: str, journal: Journal) -> None:
        """Raises CommandFailed."""
        path = self._path(stack)
        try:
            write_durably(path, json_text(asdict(journal), before=existing(path)))
        except OSError as error:
            raise CommandFailed(f"cannot write {path}: {error.strerror}") from None

    def log_of(self, stack: str) -> Path:
        """Return the file that receives a command's output after its terminal has hung up."""
        return self._path(stack).with_suffix(".log")

    def volumes_of_others(self, stack: str) -> dict[str, str]:
        """Return the volumes that the finished take-overs of other stacks have filled, each with its source."""
        volumes: dict[str, str] = {}
        for other in self.stacks():
            journal = self.read(other) if other != stack else None
            if journal is not None and journal.phase is Phase.DONE:
                volumes |= journal.volumes
        return volumes

    def volumes_handed_back(self, stack: str) -> set[str]:
        """Return the volumes that the hand-backs of other stacks have returned to Docker."""
        journals = (self.read(other) for other in self.stacks() if other != stack)
        return {name for journal in journals if journal and journal.is_handed_back for name in journal.volumes}

    def _path(self, stack: str) -> Path:
        return self._folder / f"{stack}.json"


def _acquire(descriptor: int) -> bool:
    for _ in range(_LOCK_ATTEMPTS):
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        time.sleep(_LOCK_PAUSE_SECONDS)
    return False
