"""The networks, peers and services behind the DNS names, saved for the standby server and the next worker.

RUN/dns-names is an AssignmentsMessage. Protobuf reads concatenated messages as one, so each change is appended, and the
file is current even after a crash. It contains no secrets.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import structlog

from flota.base.files.format_versions import Unreadable, parse_message
from flota.overlay.desired.assignments import KINDS, Model
from flota.v1.dispatcher_pb2 import AssignmentChange, AssignmentsMessage

_log = structlog.get_logger("overlay")
# The file is rewritten when it has doubled, and has grown by at least this many bytes.
_MIN_GROWTH = 64 << 10


class SavedNames:
    """Reads and writes the file. Errors are only logged: without the file, a new worker waits for the managers."""

    def __init__(self, run_directory: Path) -> None:
        self._path = run_directory / "dns-names"
        self._bytes_left = 0

    def load(self) -> Model:
        """Return the last worker's model. It is empty and not `complete` if that worker has saved none."""
        model = Model()
        try:
            changes = parse_message(self._path.read_bytes(), AssignmentsMessage, self._path).changes
        except FileNotFoundError:
            return model
        except (OSError, Unreadable) as error:
            _log.warning("cannot read the DNS names of the last worker", reason=str(error))
            return model
        model.apply(changes, complete=True)
        model.local = {network.id for network in model.networks.values() if network.local}
        return model

    def save(self, model: Model, changes: Sequence[AssignmentChange], complete: bool) -> None:
        """Record the `changes` that have just been applied to `model`."""
        try:
            if complete or self._bytes_left <= 0:
                replacement = self._path.with_suffix(".new")
                replacement.touch(mode=0o600)
                size = replacement.write_bytes(_encoded(model.assignments(with_local=True)))
                replacement.rename(self._path)
                self._bytes_left = max(size, _MIN_GROWTH)
            elif data := _encoded(changes):
                with self._path.open("ab") as file:
                    self._bytes_left -= file.write(data)
        except OSError as error:
            _log.warning("cannot save the DNS names for the next worker", reason=str(error))
            self._bytes_left = 0
            with suppress(OSError):
                self._path.unlink()


def _encoded(changes: Iterable[AssignmentChange]) -> bytes:
    of_networks = (change for change in changes if change.WhichOneof("item") in KINDS)
    return AssignmentsMessage(changes=of_networks).SerializeToString()
