"""Locates, scans and deletes the directories of a node's containers."""

import os
from collections.abc import Set
from pathlib import Path

from flota.base.files.path_checks import exists, is_dir, matching
from flota.worker.runtime.execution.monitor import Record
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.filesystem.rootfs import ContainerPaths, container_paths

# How the directories begin whose files have yet to reach a volume. They stay as long as the log.
UNSAVED = "unsaved-"


class Directories:
    """Bundles are in RUN/tasks, in memory. Logs, changed files and anonymous volumes are in STATE/tasks."""

    def __init__(self, run: Path, state: Path, runtime_states: Path) -> None:
        """`runtime_states` is where the OCI runtime keeps its own state of each container."""
        self.bundles = run / "tasks"
        self.states = state / "tasks"
        self.skeleton = state / "skeleton"
        self._runtime_states = runtime_states

    def paths(self, container_id: str) -> ContainerPaths:
        """Return the paths of one container."""
        return container_paths(self.bundles, self.states, self.skeleton, container_id)

    def anonymous_volumes(self, container_id: str) -> Path:
        """Return the directory of a container's anonymous volumes."""
        return self.paths(container_id).state / "volumes"

    def scan(self, again: Set[str]) -> dict[str, Record | None]:
        """Return the record of every container that has files; None marks one that must be removed. Blocks."""
        traces = {name for place in (self.bundles, self._runtime_states) for name in os.listdir(place)}
        found = {name: Record.read(self.bundles / name) for name in sorted(traces)}
        for name in sorted(set(os.listdir(self.states)) - traces - again):
            # The bundle was in memory and is gone after a reboot. The log is still useful.
            found[name] = Record.lost() if exists(self.paths(name).log) else None
        for name in found.keys() - again:
            if found[name] is None and self._with_files(name):
                # Only the task's controller knows whether the anonymous volumes can be deleted.
                found[name] = Record.lost()
        return found

    def _with_files(self, container_id: str) -> list[Path]:
        volumes, unsaved = self.anonymous_volumes(container_id), matching(self.paths(container_id).state, f"{UNSAVED}*")
        return [volumes, *unsaved] if exists(volumes) else unsaved

    def delete(self, container_id: str, keep_log: bool, keep_files: bool) -> None:
        """Unmount and delete a container's directories. Blocks. Raises OSError."""
        paths = self.paths(container_id)
        mounts.unmount_directories(paths.bundle)
        with_files = self._with_files(container_id) if keep_log else []
        kept = keep_log and (exists(paths.log) or with_files)
        disk = [paths.state]
        if kept:
            disk = [path for path in paths.state.iterdir() if is_dir(path) and path not in with_files]
        if keep_files:
            disk = []
        for directory in (self._runtime_states / container_id, *disk, paths.bundle):
            mounts.delete(directory)


def unmount_and_delete(place: Path) -> None:
    """Unmount everything below a directory, and delete it."""
    mounts.unmount_below(place)
    mounts.delete(place)
