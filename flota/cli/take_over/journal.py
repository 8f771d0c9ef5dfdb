"""The progress of a take-over, in STATE/take-overs/STACK.json.

It is a file of the machine, not an object of the swarm: Docker's restart policies must be restorable without a manager.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path

from flota.base.durable_files import sync_directory, write_durably
from flota.base.format_versions import Unreadable, existing, json_text, read_json, to_dataclass
from flota.cli.failures import CommandFailed


class Phase(StrEnum):
    # Docker serves, and is unchanged.
    COPYING = "copying"
    # Docker has the newest data, but its containers may be stopped and lack their restart policies. flota runs nothing.
    STOPPING = "stopping"
    # Docker's containers are stopped. flota's volumes have the newest data, and its services may run.
    DEPLOYING = "deploying"
    DONE = "done"


@dataclass(frozen=True)
class FormerState:
    """A container as it was before the take-over."""

    id: str
    name: str
    restart: str
    was_running: bool
    started_at: str


@dataclass
class Journal:
    phase: Phase = Phase.COPYING
    # The volumes that this take-over fills, each with its source directory.
    volumes: dict[str, str] = field(default_factory=dict)
    # The volumes that a failed deploy may have written to. The next copy replaces them, and keeps their former state.
    used: list[str] = field(default_factory=list)
    # In the order in which they start.
    containers: list[FormerState] = field(default_factory=list)
    # What Docker no longer needs afterwards.
    docker_volumes: list[str] = field(default_factory=list)
    docker_images: list[str] = field(default_factory=list)


class Journals:
    """The journals of a machine. All calls block."""

    def __init__(self, state_directory: str) -> None:
        self._folder = Path(state_directory, "take-overs")

    @contextmanager
    def locked(self, stack: str) -> Iterator[None]:
        """Exclude other take-overs of the stack. Raises CommandFailed."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        sync_directory(self._folder.parent)
        descriptor = os.open(self._folder / f"{stack}.lock", os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise CommandFailed(f"another command is taking over {stack}: wait until it has ended") from None
            yield
        finally:
            os.close(descriptor)

    def read(self, stack: str) -> Journal | None:
        """Return the stack's journal, if it has one. Raises CommandFailed."""
        path = self._folder / f"{stack}.json"
        try:
            document = read_json(path)
            if document is None:
                return None
            journal = to_dataclass(Journal, document, path)
            journal.phase = Phase(document["phase"])
            journal.containers = [to_dataclass(FormerState, entry, path) for entry in document["containers"]]
        except Unreadable as error:
            raise CommandFailed(str(error)) from None
        except (ValueError, KeyError, TypeError):
            raise CommandFailed(f"{path} is damaged: it lacks the phase or the containers of a take-over") from None
        return journal

    def write(self, stack: str, journal: Journal) -> None:
        """Raises CommandFailed."""
        path = self._folder / f"{stack}.json"
        try:
            write_durably(path, json_text(asdict(journal), before=existing(path)))
        except OSError as error:
            raise CommandFailed(f"cannot write {path}: {error.strerror}") from None

    def volumes_of_others(self, stack: str) -> dict[str, str]:
        """Return the volumes that the finished take-overs of other stacks have filled, each with its source."""
        volumes: dict[str, str] = {}
        for path in self._folder.glob("*.json"):
            journal = self.read(path.stem) if path.stem != stack else None
            if journal is not None and journal.phase is Phase.DONE:
                volumes |= journal.volumes
        return volumes
