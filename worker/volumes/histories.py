"""Stores the histories of volumes (flota/specs/volumes/history.py).

A history is an extended attribute of `_data`, so it travels with every copy, and goes back in time with the data. The
volume.json beside it has a duplicate, which survives a tool that drops extended attributes. All functions take such a
`_data`, and block. Storage that refuses the attribute keeps the history that it has.
"""

import os
import secrets
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from flota.base.files.complete_io import retried
from flota.base.files.durable_files import sync_directory, write_durably
from flota.base.files.format_versions import existing, json_text
from flota.specs.volumes.history import advanced, beginning, head, merged
from flota.specs.volumes.states import State, compare
from flota.v1.types_pb2 import VolumeHistory
from flota.worker.volumes import storage_markers

# The key in volume.json.
KEY = "history"


def attribute() -> str:
    return storage_markers.ATTRIBUTE.replace(".mark", ".history")


def read(data: Path, pending: bytes = b"") -> VolumeHistory:
    """`pending` is a later value of the attribute, which was received but is not applied yet."""
    with suppress(OSError, DecodeError, TypeError, ValueError):
        stored = pending or _attribute_of(data) or bytes.fromhex(existing(_record_of(data)).get(KEY, ""))
        return VolumeHistory.FromString(stored)
    return VolumeHistory()


def duplicate(data: Path) -> str:
    """Return the value for volume.json; empty if the directory has no attribute."""
    return _attribute_of(data).hex()


def remember(data: Path) -> None:
    """Write the duplicate, if it differs from the attribute. Hold the volume's lock."""
    path = _record_of(data)
    with suppress(OSError):
        record = existing(path)
        value = duplicate(data)
        if record and value and record.get(KEY) != value:
            # A copy's record has the time of its last sync.
            before = path.stat()
            write_durably(path, json_text({KEY: value}, before=record))
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def write(data: Path, history: VolumeHistory) -> None:
    """Set the attribute, unless the history is empty."""
    if history.branches:
        with suppress(OSError):
            os.setxattr(data, attribute(), history.SerializeToString())


def copy(source: Path, target: Path) -> None:
    """Give `target` the history of `source`, if that has one."""
    write(target, read(source))


def supersede(former: Path, restored: Path) -> None:
    """Give restored data a history that contains both its own state and the one that it replaces."""
    history = read(former)
    own = read(restored)
    if compare(State(history=own), State(history=history)).is_later:
        history = merged(history, own, secrets.randbits(48))
    write(restored, history)


def _attribute_of(data: Path) -> bytes:
    with suppress(OSError):
        return retried(lambda: os.getxattr(data, attribute()))
    return b""


def _record_of(data: Path) -> Path:
    return data.with_name("volume.json")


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
        if not history.branches:
            record = existing(_record_of(data))
            history = beginning(record.get("epoch", 0), record.get("serial", 0))
        last, known = self._own.get(data, (None, frozenset()))
        continues = last == head(history) and (not receivers or not known or receivers == known)
        history = advanced(history, head(history).id if continues else secrets.randbits(48))
        with suppress(OSError):
            os.setxattr(data, attribute(), history.SerializeToString())
            sync_directory(data)
            self._own[data] = head(history), receivers or known
        remember(data)
        return read(data)

    def note_writer(self, data: Path) -> None:
        """Distinguish the directory from its duplicates before a task writes to it. Hold the volume's lock."""
        if data not in self._own and read(data).branches:
            self.advance(data)

    def end(self, data: Path) -> None:
        """Have the next state begin a new branch."""
        self._own.pop(data, None)
