"""Keeps the managers' last word on networks, peers and services for a worker that restarts while no manager answers.

The file is in RUN, so a reboot removes it with the containers. It is written only when the assignments stand still (the
session is lost, or the worker stops) and removed with the next one: so it is never older than the kernel's rules. It
has no secrets.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import structlog

from flota.base.stored import Unreadable, message_bytes, parse_message
from flota.v1.dispatcher_pb2 import AssignmentChange, AssignmentsMessage

_log = structlog.get_logger("worker")


class SavedNetworks:
    """Errors are only logged: without the file a new worker waits for the managers."""

    def __init__(self, run_directory: Path) -> None:
        self._path = run_directory / "saved-networks"
        self.exists = self._path.exists()

    def save(self, changes: Iterable[AssignmentChange]) -> None:
        """Write a complete set."""
        new = self._path.with_suffix(".new")
        # Also after an error: trying again and again would keep the worker busy.
        self.exists = True
        try:
            new.touch(mode=0o600)
            new.write_bytes(message_bytes(AssignmentsMessage(changes=changes)))
            new.rename(self._path)
        except OSError as error:
            _log.warning("cannot save the networks for the next worker", reason=str(error))

    def load(self) -> Sequence[AssignmentChange]:
        """What was saved; nothing if there is no such file."""
        try:
            return parse_message(self._path.read_bytes(), AssignmentsMessage, self._path).changes if self.exists else ()
        except (OSError, Unreadable) as error:
            _log.warning("cannot read the networks of the last worker", reason=str(error))
            return ()

    def discard(self) -> None:
        """They are outdated."""
        if self.exists:
            self.exists = False
            with suppress(OSError):
                self._path.unlink()
