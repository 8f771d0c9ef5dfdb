"""Passes what a worker has reported as failing on to the next worker of this node.

A new worker needs up to a minute to find a lasting failure again. Without the saved report, each restart would resolve
the node's problems and then open them again. The file is in the run directory, so a reboot discards it.
"""

from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from flota.v1.objects_pb2 import NodeDescription


class SavedConditions:
    """`load` it once, `save` each new description, and `close` it before the checks of the node are stopped."""

    def __init__(self, run_directory: Path) -> None:
        self._file = run_directory / "conditions"
        self._saved = b""
        self._is_closed = False

    def load(self) -> NodeDescription:
        """The conditions and closed ports that the previous worker has saved; empty if there are none."""
        try:
            self._saved = self._file.read_bytes()
            return NodeDescription.FromString(self._saved)
        except (OSError, DecodeError):
            return NodeDescription()

    def save(self, description: NodeDescription) -> None:
        """Never raises: the description must reach the managers even if the file cannot be written."""
        data = NodeDescription(
            conditions=description.conditions,
            silent_ports=description.silent_ports,
            closed_published_ports=description.closed_published_ports,
        ).SerializeToString(deterministic=True)
        if data == self._saved or self._is_closed:
            return
        with suppress(OSError):
            if data:
                self._file.write_bytes(data)
            else:
                self._file.unlink(missing_ok=True)
            self._saved = data

    def close(self) -> None:
        """Keep the file as it is. Checks clear their conditions when they stop, although nothing was repaired."""
        self._is_closed = True
