"""Persistent records: protobuf messages of one type, each in a separate file that is replaced atomically."""

from collections.abc import Iterator
from pathlib import Path
from typing import Generic, TypeVar

import structlog
from google.protobuf.message import Message

from flota.base.format_versions import Unreadable, message_bytes, parse_message

_log = structlog.get_logger("containers")
M = TypeVar("M", bound=Message)


class Records(Generic[M]):
    """The records in `directory`, one file per ID."""

    def __init__(self, directory: Path, kind: type[M]) -> None:
        """Raises OSError."""
        self._directory = directory
        self._kind = kind
        # Files that `all` could not read. They are never modified.
        self.unreadable: set[str] = set()
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)

    def all(self) -> Iterator[M]:
        """Every message that can be read. Raises OSError."""
        for file in sorted(self._directory.iterdir()):
            if file.suffix:
                continue
            try:
                yield parse_message(file.read_bytes(), self._kind, file)
            except Unreadable as error:
                _log.error("ignoring an unreadable record", reason=str(error))
                self.unreadable.add(file.name)

    def save(self, id: str, message: M) -> None:
        """Store a record, replacing any earlier one. Raises OSError."""
        scratch = self._directory / f"{id}.new"
        scratch.write_bytes(message_bytes(message))
        scratch.replace(self._directory / id)

    def delete(self, id: str) -> None:
        """Delete a record. Raises OSError."""
        (self._directory / id).unlink(missing_ok=True)
