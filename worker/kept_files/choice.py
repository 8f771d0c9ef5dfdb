"""Chooses the places of a new container's kept paths. Everything here blocks."""

from pathlib import Path

from flota.base.files.path_checks import exists, is_dir
from flota.specs.messages.diagnostics import Diagnostic, flag, setting
from flota.specs.messages.error_reasons import Reason
from flota.specs.volumes import kept_paths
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
from flota.specs.volumes.implicit import service_of_implicit
from flota.specs.volumes.kept_paths import KeptPaths
from flota.specs.volumes.shipped_files import shipped_at
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import KeptPath
from flota.worker.kept_files.list_files import has_listing
from flota.worker.kept_files.places import Places, holds_files, is_kept, new_volume, own_directory
from flota.worker.kept_files.writes import has_writes
from flota.worker.runtime.container import BadContainer, Container
from flota.worker.runtime.filesystem import rootfs_paths
from flota.worker.runtime.filesystem.rootfs import ContainerPaths
from flota.worker.volumes.copy_up import has_data


def choose(container: Container, paths: ContainerPaths, places: Places) -> None:
    """Fill the container's `image_volumes`. Raises BadContainer if the task would hide files that it must have."""
    task, plan = container.task, container.image_volumes
    given = task.spec.container.mounts
    if not (container.again or plan.kept):
        plan.kept.update(_inherit(container, places))
    for mount in (
        filter(is_shipped, given) if task.inherited_volumes.keeps_shipped_files and not container.again else ()
    ):
        plan.kept.setdefault(target_of(mount), new_volume(task, target_of(mount)))
    for number, path in enumerate(container.image.volumes, len(given)):
        if path in plan.kept or is_transient(path) or mount_at(path, given) or shipped_at(path, given):
            continue
        content = rootfs_paths.resolve(paths.rootfs, path)
        if task.merges_image_volumes and _is_in_storage(container, path) and not _has_entries(content):
            plan.merged.add(path)
        elif is_kept(task) and not is_disposable(path, given):
            if task.inherited_volumes.makes_volumes:
                plan.kept[path] = new_volume(task, path)
            elif not holds_files(content):
                plan.kept[path] = own_directory(path, container.id, number)


def _is_own(former: KeptPath, task: Task) -> bool:
    """Whether flota has made the place for the service, so that a volume which the user mounts receives its files."""
    is_implicit = service_of_implicit(former.volume) == task.service_annotations.name
    return not former.volume or (is_implicit and task.inherited_volumes.makes_volumes)


def _inherit(container: Container, places: Places) -> KeptPaths:
    """Return the places that the task takes over, and the named volumes that receive their files instead."""
    left, given = container.task.inherited_volumes, container.task.spec.container.mounts
    kept = {}
    for path, former in kept_paths.inherited(left).items():
        if any(file.path == path for file in container.files):
            # A config or a secret has taken the place of a shipped file, as `:ro` would.
            continue
        data, mount, is_own = places.data(former), mount_at(path, given), _is_own(former, container.task)
        if mount is not None and former.volume and former.volume == mount.source:
            kept[path] = former
        elif not exists(data):
            if kept_paths.is_held(former) and not left.may_start_empty and not (mount and not is_own):
                raise BadContainer(_loss(former))
        elif mount is not None:
            mounted = KeptPath(path=path, volume=mount.source)
            if is_own and may_receive(mount) and not _has_entries(places.data(mounted)):
                kept[path] = mounted
            elif is_own and has_writes(data):
                raise _refusal(path, f"the mount of {mount.source or path} would hide")
        elif change := _obstacle(container, path, data):
            if has_writes(data):
                raise _refusal(path, change)
        elif _is_needed(container, path, data):
            # A directory that is left could not be renamed to a volume, so a new volume receives its files.
            kept[path] = new_volume(container.task, path) if left.makes_volumes and not former.volume else former
    return kept


def _is_needed(container: Container, path: str, data: Path) -> bool:
    """Whether the task mounts the directory. Written files stay in place also if the new image lacks the VOLUME."""
    left, is_declared = container.task.inherited_volumes, path in container.image.volumes
    if shipped_at(path, container.task.spec.container.mounts) is not None:
        return left.keeps_shipped_files or has_writes(data)
    if is_declared and not _is_in_storage(container, path):
        return True
    return (is_declared or left.makes_volumes) and (has_writes(data) or (has_listing(data) and is_declared))


def _loss(former: KeptPath) -> Diagnostic:
    loss = Diagnostic(f"this node no longer has the files of the image's VOLUME {former.path}", Reason.EXPLAINED)
    if former.volume:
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
    if path == WEB_ROOT and not has_listing(data):
        return "a new image would not replace, so that the old code would go on running"
    return "" if left.makes_volumes else "a new image does not take over"


def _refusal(path: str, change: str) -> BadContainer:
    return BadContainer(f"the image's VOLUME {path} has files, which {change}: {remedies(path)}")
