"""Checks that this node's volumes hold the data that flota expects, and reports the results to the managers.

storage_markers.py compares a volume's storage with its record. This module compares the record with the managers'
state. It also tracks the changes that users made on purpose: the volumes that they created and removed.
"""

import os
import platform
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from flota.base.files.complete_io import retried
from flota.base.files.durable_files import write_durably
from flota.base.files.format_versions import Unreadable, parse_message
from flota.base.files.path_checks import is_symlink
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, offer
from flota.specs.volumes.claims import Kind, volume_kind
from flota.specs.volumes.lineage import OLDER_THAN_COPY, difference, is_removed
from flota.specs.volumes.states import is_before_copy
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1 import types_pb2 as types
from flota.v1.objects_pb2 import NodeDescription
from flota.v1.types_pb2 import VolumeLineage
from flota.worker.runtime.filesystem import mounts
from flota.worker.volumes import storage_markers
from flota.worker.volumes.copy_up import has_data
from flota.worker.volumes.record import BrokenVolume, Volume

# The node's description has a size limit.
_MAX_REMOVED = 200


def is_marked(volume: Volume) -> bool:
    """Whether the volume's storage gets a mark. A network share needs none: mount(8) fails if it is missing."""
    is_named = ANONYMOUS not in volume.labels and not isinstance(volume, BrokenVolume)
    return is_named and (not volume.options or volume_kind(volume.options) is Kind.DEVICE)


def refusal(name: str, fault: str) -> Diagnostic:
    """Return the error message for using a volume with this fault."""
    return (
        f"the storage of volume {name} {fault}: mount the right one, "
        "or use it as it is with "
        + offer(f"flota volume create --accept --node {shell_words(platform.node(), name)}", "`{}`")
        + " (outside a swarm, without --node)"
    )


class Identities:
    """Tracks the identities of the volumes in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        # Stored next to the directory, because the directory may be a mount point.
        self._removed_file = directory.with_name(f"{directory.name}.removed")
        self._removed = NodeDescription()
        with suppress(OSError, Unreadable):
            self._removed = parse_message(self._removed_file.read_bytes(), NodeDescription, self._removed_file)
        # Volume name → the identity (creation time) of the volume that a user last requested. It is kept only in
        # memory, so that a volume on a swapped-in disk cannot appear as requested.
        self._requested: dict[str, str] = {}
        # Volume name → the storage fault that prevented the volume's last use.
        self._refusals: dict[str, str] = {}
        # Volume name → the volume's record at the time when it was found to be older than its copy.
        self._outdated: dict[str, Volume] = {}
        # What the last `describe` found, for `have_changed` to compare. `_mounted` is None if no volume has a mark.
        self._mounted: list[Path] | None = None
        self._watched: list[tuple[Callable[[], tuple[str, bool]], tuple[str, bool]]] = []

    @property
    def removed(self) -> Iterable[types.RemovedVolume]:
        """The volumes that users have removed most recently."""
        return self._removed.removed_volumes

    def lineage(self, volume: Volume) -> VolumeLineage:
        """Return the volume's creation time, epoch and generation, without accessing its storage."""
        lineage = VolumeLineage(
            epoch=volume.epoch, generation=storage_markers.recorded(self._directory / volume.name).generation
        )
        if volume.created:
            lineage.created_at.FromJsonString(volume.created)
        return lineage

    def note_requested(self, volume: Volume) -> None:
        """Record that a user has requested this volume, even if its name referred to other data before."""
        self._requested[volume.name] = volume.created
        self._refusals.pop(volume.name, None)

    def note_removed(self, name: str, lineage: VolumeLineage) -> None:
        """Record that a user has removed the volume. Blocks."""
        for known in (self._refusals, self._requested, self._outdated):
            known.pop(name, None)
        # Build a new message, because the event loop may be reading the current one.
        removed = NodeDescription(removed_volumes=self._removed.removed_volumes[1 - _MAX_REMOVED :])
        removed.removed_volumes.add(name=name, lineage=lineage).removed_at.FromDatetime(datetime.now(UTC))
        self._removed = removed
        # Without the file, a task at worst waits for a volume that was removed.
        with suppress(OSError):
            write_durably(self._removed_file, removed.SerializeToString())

    def note_use(self, name: str, fault: str) -> None:
        """Record the outcome of a check of the volume's storage."""
        if fault:
            self._refusals[name] = fault
        else:
            self._refusals.pop(name, None)

    def note_outdated(self, volume: Volume) -> None:
        """Record that the managers know of a copy with a later state."""
        self._outdated[volume.name] = volume

    def was_removed(self, name: str, expected: VolumeLineage) -> bool:
        """Whether a user has removed the expected volume, which the managers may not know yet."""
        return is_removed(name, expected, self.removed)

    def check(self, volume: Volume, expected: VolumeLineage) -> str:
        """Return how the volume differs from the one that the managers expect; empty if it does not."""
        if fault := difference(self.lineage(volume), expected):
            return fault
        if is_before_copy(volume, (expected.copied_epoch, expected.copied_serial)):
            self.note_outdated(volume)
            return OLDER_THAN_COPY
        return ""

    def describe(self, volumes: Iterable[tuple[Volume, types.Volume]]) -> None:
        """Add lineage and faults to the report of each volume. Accesses no storage that could hang."""
        marked = [(volume, shown) for volume, shown in volumes if is_marked(volume)]
        self._mounted, self._watched = self._data_mounts() if marked else None, []
        mounted = {path.parent.name for path in self._mounted or ()}
        for volume, shown in marked:
            lineage, data = self.lineage(volume), self._directory / volume.name / "_data"
            shown.epoch, shown.generation = lineage.epoch, lineage.generation
            if volume.copy_of:
                continue
            shown.is_requested = self._requested.get(volume.name) == volume.created
            if volume.options or volume.name in mounted or is_symlink(data):
                shown.last_refusal = self._refusals.get(volume.name, "")
                continue
            inspect = partial(_inspect, data.parent)
            shown.storage_fault, shown.is_empty = found = inspect()
            if any(found):
                self._watched.append((inspect, found))
            if self._outdated.get(volume.name) == volume:
                shown.storage_fault, shown.is_empty = OLDER_THAN_COPY, False

    def with_files(self, volumes: Iterable[types.Volume]) -> list[str]:
        """Return the names of the volumes that are not known to be empty now. Blocks."""
        return [one.name for one in volumes if one.options or not _inspect(self._directory / one.name)[1]]

    def have_changed(self) -> bool:
        """Whether, since `describe`, a disk was mounted or unmounted, or an empty or faulty volume has changed."""
        if self._mounted is None:
            return False
        return self._data_mounts() != self._mounted or any(inspect() != found for inspect, found in self._watched)

    def _data_mounts(self) -> list[Path]:
        return sorted(one for one in mounts.below(self._directory.resolve()) if one.name == "_data")


def _inspect(directory: Path) -> tuple[str, bool]:
    """Return (storage fault, is empty). Healthy storage with only an image's seed files counts as empty."""

    def inspect() -> tuple[str, bool]:
        fault = storage_markers.fault(directory)
        return fault, not fault and (storage_markers.has_only_seed(directory) or not has_data(directory / "_data"))

    try:
        return retried(inspect)
    except OSError as error:
        return f"cannot be read: {os.strerror(error.errno or 0)}", False
