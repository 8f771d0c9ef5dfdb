"""Stores the histories of volumes (flota/specs/volumes/history.py).

A history is an extended attribute of `_data`, so it travels with every copy, and goes back in time with the data. All
functions take such a directory, and block. Storage that refuses the attribute keeps the history that it has.
"""

import os
import secrets
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from flota.base.durable_files import sync_directory
from flota.specs.volumes.history import advanced, head
from flota.v1.types_pb2 import VolumeHistory
from flota.worker.volumes import storage_markers


def attribute() -> str:
    return storage_markers.ATTRIBUTE.replace(".mark", ".history")


def read(data: Path, pending: bytes = b"") -> VolumeHistory:
    """`pending` is a later value of the attribute, which was received but is not applied yet."""
    with suppress(OSError, DecodeError):
        return VolumeHistory.FromString(pending or os.getxattr(data, attribute()))
    return VolumeHistory()


def copy(source: Path, target: Path) -> None:
    """Give `target` the history of `source`, if that has one."""
    with suppress(OSError):
        os.setxattr(target, attribute(), os.getxattr(source, attribute()))


class Branches:
    """The branches that this process has begun. It continues no others, because its disk may have been restored."""

    def __init__(self) -> None:
        # For each directory: its last state, and the nodes to which its branch is sent.
        self._own: dict[Path, tuple[VolumeHistory.Branch, frozenset[str]]] = {}

    def advance(self, data: Path, receivers: frozenset[str] = frozenset()) -> VolumeHistory:
        """Count a state after it was captured, and before it leaves this node. Hold the volume's lock.

        Other `receivers` begin a new branch. A machine that was restored with its memory would otherwise count past
        the state of a node that is away.
        """
        history = read(data)
        last, known = self._own.get(data, (None, frozenset()))
        continues = last == head(history) and (not receivers or not known or receivers == known)
        history = advanced(history, head(history).id if continues else secrets.randbits(48))
        with suppress(OSError):
            os.setxattr(data, attribute(), history.SerializeToString())
            sync_directory(data)
            self._own[data] = head(history), receivers or known
        return read(data)

    def note_writer(self, data: Path) -> None:
        """Distinguish the directory from its duplicates before a task writes to it. Hold the volume's lock."""
        if data not in self._own and read(data).branches:
            self.advance(data)

    def end(self, data: Path) -> None:
        """Have the next state begin a new branch."""
        self._own.pop(data, None)
