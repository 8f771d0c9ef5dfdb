"""Finds the directory of a kept path on this node. Functions block, and raise OSError."""

import errno
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from flota.base.files.path_checks import walk
from flota.specs.task_states import is_replica
from flota.specs.volumes.implicit import name_for
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import KeptPath
from flota.worker.runtime.container import BadContainer
from flota.worker.volumes.store import check_name

_OF_TASK = re.compile(r"\w[\w.-]*/volumes/\d+")


@dataclass(frozen=True)
class Places:
    """The parents of the tasks' directories and of the named volumes."""

    states: Path
    volumes: Path

    def data(self, kept: KeptPath) -> Path:
        """Return the directory that has the files. Raises BadContainer."""
        if kept.volume:
            check_name(kept.volume)
            return self.volumes / kept.volume / "_data"
        if not _OF_TASK.fullmatch(kept.directory):
            raise BadContainer(f"{kept.directory!r} is not the directory of a task")
        return self.states / kept.directory / "_data"


def own_directory(path: str, task_id: str, number: int | str) -> KeptPath:
    """Return the place of a task's anonymous volume with this index."""
    return KeptPath(path=path, directory=f"{task_id}/volumes/{number}")


def new_volume(task: Task, path: str) -> KeptPath:
    """Return the place of an implicit volume that begins with this task."""
    return KeptPath(path=path, volume=name_for(task, path, task.id + path))


def is_kept(task: Task) -> bool:
    """Whether the task reports its kept paths. One of several replicas does too, as it may become the only one."""
    return bool(task.service_id and task.slot) and is_replica(task) and not task.HasField("job_iteration")


def holds_files(top: Path, after: int = 0) -> bool:
    """Whether a file below `top` has content. Mount points, sockets and empty lock files do not count.

    With `after`, in nanoseconds, the file must have changed later.
    """
    try:
        for folder, _, names in walk(top):
            for name in names:
                with suppress(FileNotFoundError):
                    if (file := os.lstat(f"{folder}/{name}")).st_size and file.st_ctime_ns > after:
                        return True
    except OSError as error:
        # A program can nest folders deeper than a path reaches. They may hold files.
        if error.errno == errno.ENAMETOOLONG:
            return True
        raise
    return False
