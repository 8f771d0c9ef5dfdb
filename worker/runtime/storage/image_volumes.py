"""Chooses the directories of the VOLUMEs in a task's image, and of its shipped files. Everything here blocks.

flota/specs/volumes/image_volumes.py explains the names of these directories.
"""

import errno
import json
import os
import re
import stat
from collections.abc import Iterable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from flota.base.files.descriptors import Closing
from flota.base.files.path_checks import exists, is_dir, walk
from flota.specs.messages.diagnostics import Diagnostic, flag, setting
from flota.specs.messages.error_reasons import Reason
from flota.specs.task_states import is_replica
from flota.specs.volumes.claims import keeps_writes
from flota.specs.volumes.image_volumes import (
    WEB_ROOT,
    is_disposable,
    is_shipped,
    is_transient,
    may_receive,
    mount_at,
    nearest_mount,
    remedies,
    target_of,
)
from flota.specs.volumes.implicit import name_for, service_of_implicit
from flota.specs.volumes.kept_files import NAMED
from flota.specs.volumes.shipped_files import shipped_at
from flota.v1.objects_pb2 import Task
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import BadContainer, Container
from flota.worker.runtime.filesystem import mounts, rootfs_paths
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.volumes import implicit
from flota.worker.volumes.copy_up import has_data
from flota.worker.volumes.filling import is_being_filled
from flota.worker.volumes.store import check_name

_OF_TASK = re.compile(r"\w[\w.-]*/volumes/\d+")
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY


@dataclass(frozen=True)
class Places:
    """The parents of the tasks' directories and of the named volumes."""

    states: Path
    volumes: Path

    def data(self, directory: str) -> Path:
        """Return the path that a directory's name stands for. Raises BadContainer."""
        if directory.startswith(NAMED):
            check_name(name := directory.removeprefix(NAMED))
            return self.volumes / name / "_data"
        if not _OF_TASK.fullmatch(directory):
            raise BadContainer(f"{directory!r} is not the directory of a task")
        return self.states / directory / "_data"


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


def has_writes(data: Path) -> bool:
    """Whether a VOLUME's directory has other files than the image has put there. Raises OSError."""
    # The last change of the parent is the end of that copy, which deletes a marker there (volumes/filling.py).
    return exists(data) and holds_files(data, after=data.parent.stat().st_mtime_ns)


def would_hide(source: Path, volume: Path) -> bool:
    """Whether the volume has other files than an interrupted copy of `source`, which holds some. Raises OSError."""
    return holds_files(volume) and not is_being_filled(volume) and holds_files(source)


def is_kept(task: Task) -> bool:
    """Whether the task reports its directories. One of several replicas does too, as it may become the only one."""
    return bool(task.service_id and task.slot) and is_replica(task) and not task.HasField("job_iteration")


def choose(container: Container, paths: ContainerPaths, places: Places) -> None:
    """Fill the container's `image_volumes`. Raises BadContainer if the task would hide files that it must have."""
    task, plan = container.task, container.image_volumes
    given = task.spec.container.mounts
    if not (container.again or plan.kept):
        plan.kept.update(_inherit(container, places))
    for mount in (
        filter(is_shipped, given) if task.inherited_volumes.keeps_shipped_files and not container.again else ()
    ):
        plan.kept.setdefault(target_of(mount), _new_volume(task, target_of(mount)))
    for number, path in enumerate(container.image.volumes, len(given)):
        if path in plan.kept or is_transient(path) or mount_at(path, given) or shipped_at(path, given):
            continue
        content = rootfs_paths.resolve(paths.rootfs, path)
        if task.merges_image_volumes and _is_in_storage(container, path) and not _has_entries(content):
            plan.merged.add(path)
        elif is_kept(task) and not is_disposable(path, given):
            if task.inherited_volumes.makes_volumes:
                plan.kept[path] = _new_volume(task, path)
            elif not holds_files(content):
                plan.kept[path] = f"{container.id}/volumes/{number}"


def _new_volume(task: Task, path: str) -> str:
    return NAMED + name_for(task, path, task.id + path)


def _is_own(directory: str, task: Task) -> bool:
    """Whether flota has made the directory for the service, so that a volume which the user mounts receives it."""
    is_implicit = service_of_implicit(directory.removeprefix(NAMED)) == task.service_annotations.name
    return not directory.startswith(NAMED) or (is_implicit and task.inherited_volumes.makes_volumes)


def _inherit(container: Container, places: Places) -> dict[str, str]:
    """Return the directories that the task takes over, and the named volumes that take their place."""
    left, given = container.task.inherited_volumes, container.task.spec.container.mounts
    kept = {}
    for path, directory in left.directories.items():
        if any(file.path == path for file in container.files):
            # A config or a secret has taken the place of a shipped file, as `:ro` would.
            continue
        data, mount, is_own = places.data(directory), mount_at(path, given), _is_own(directory, container.task)
        if mount is not None and directory == NAMED + mount.source:
            kept[path] = directory
        elif not exists(data):
            if path in left.held and not left.may_start_empty and not (mount and not is_own):
                raise BadContainer(_loss(path, directory))
        elif mount is not None:
            is_free = may_receive(mount) and not _has_entries(places.data(NAMED + mount.source))
            if is_own and is_free:
                kept[path] = NAMED + mount.source
            elif is_own and implicit.has_writes(data):
                raise _refusal(path, f"the mount of {mount.source or path} would hide")
        elif change := _obstacle(container, path, data):
            if implicit.has_writes(data):
                raise _refusal(path, change)
        elif _is_needed(container, path, data):
            # A directory that is left could not be renamed to a volume, so a new volume receives its files.
            is_copied = left.makes_volumes and not directory.startswith(NAMED)
            kept[path] = _new_volume(container.task, path) if is_copied else directory
    return kept


def _is_needed(container: Container, path: str, data: Path) -> bool:
    """Whether the task mounts the directory. Written files stay in place also if the new image lacks the VOLUME."""
    left, is_declared = container.task.inherited_volumes, path in container.image.volumes
    if shipped_at(path, container.task.spec.container.mounts) is not None:
        return left.keeps_shipped_files or implicit.has_writes(data)
    if is_declared and not _is_in_storage(container, path):
        return True
    return (is_declared or left.makes_volumes) and (
        implicit.has_writes(data) or (implicit.has_image_files(data) and is_declared)
    )


def _loss(path: str, directory: str) -> Diagnostic:
    loss = Diagnostic(f"this node no longer has the files of the image's VOLUME {path}", Reason.EXPLAINED)
    if directory.startswith(NAMED):
        return loss + "; to start without them, update the service with " + flag("--renew-anon-volumes")
    return loss + "; to start without them, give the service its own " + setting("--lost-after", "x-flota.lost_after")


def _has_entries(data: Path) -> bool:
    return is_dir(data) and has_data(data)


def _is_in_storage(container: Container, path: str) -> bool:
    """Whether the path is below a writable mount that outlasts the task, or below a restore test's copy of one."""
    given = list(container.task.spec.container.mounts)
    above = nearest_mount(path, given)
    return above is not None and (keeps_writes(above) or given.index(above) in container.volume_data)


def _obstacle(container: Container, path: str, data: Path) -> str:
    left = container.task.inherited_volumes
    if left.starts_beside:
        return "a start-first update cannot take over"
    if left.image_id in ("", container.image_id):
        return ""
    if path == WEB_ROOT and not implicit.has_image_files(data):
        return "a new image would not replace, so that the old code would go on running"
    return "" if left.makes_volumes else "a new image does not take over"


def _refusal(path: str, change: str) -> BadContainer:
    return BadContainer(f"the image's VOLUME {path} has files, which {change}: {remedies(path)}")


def make_merged(
    container: Container, paths: ContainerPaths, mounted: Sequence[HostMount], users: UserNamespace | None
) -> None:
    """Create each merged VOLUME in its mount. `mounted` are the mounts of the spec. Raises OSError."""
    given = list(container.task.spec.container.mounts)
    for path in container.image_volumes.merged:
        if (above := nearest_mount(path, given)) is not None:
            top = Path(mounted[given.index(above)].source)
            inside = PurePosixPath(path).relative_to(target_of(above))
            root = users.ids.first_user if users is not None else 0
            with users.acting() if users is not None else nullcontext():
                _make_inside(top, inside, rootfs_paths.resolve(paths.rootfs, path), root)


def _make_inside(top: Path, path: PurePosixPath, like: Path, root: int) -> None:
    """Create a directory with the owner and mode of `like`. No symbolic link in the mount can lead out of it."""
    for part in (*reversed(path.parents[:-1]), path):
        with Closing(mounts.open_inside(top, str(part.parent), _DIRECTORY)) as parent:
            if part.name not in os.listdir(parent):
                os.mkdir(part.name, dir_fd=parent)
    with Closing(mounts.open_inside(top, str(path), _DIRECTORY)) as directory:
        # The empty mount point that an anonymous volume has left counts as new.
        if is_dir(like) and os.fstat(directory).st_uid == root and not os.listdir(directory):
            wanted = like.stat()
            os.fchmod(directory, stat.S_IMODE(wanted.st_mode))
            os.fchown(directory, wanted.st_uid, wanted.st_gid)


def of_running(task: Task, paths: ContainerPaths, *, with_image_files: bool = False) -> dict[str, str]:
    """Return the directories of a container that was created without implicit volumes. Raises OSError."""
    given, kept = task.spec.container.mounts, {}
    for mount in json.loads(paths.config.read_bytes())["mounts"]:
        path, found = mount["destination"], re.search(rf"/({task.id}/volumes/(\d+))/_data$", mount.get("source", ""))
        if found is None or int(found[2]) < len(given) or is_transient(path) or is_disposable(path, given):
            continue
        if with_image_files or not holds_files(rootfs_paths.resolve(paths.rootfs, path)):
            kept[path] = found[1]
    return kept


def mount_points_below(path: str, targets: Iterable[str]) -> list[str]:
    """Return the targets below the path, relative to it."""
    return [one.removeprefix(f"{path}/") for one in targets if one.startswith(f"{path}/")]
