"""Relates the VOLUMEs of an image, and shipped files, to the mounts of a service. Pure.

A *kept path* is a VOLUME, or a path with shipped files, whose content the next task takes over. A task reports a record
for each (kept_paths.py). See docs/reference/storage.md.
"""

from collections.abc import Iterable, Sequence
from pathlib import PurePosixPath

from flota.specs.containers.container_settings import absolute_path
from flota.specs.volumes.claims import claims_in, keeps_writes
from flota.specs.volumes.kept_paths import reported
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import ContainerStatus, Mount

# Programs can do without what is there. /var/run is a link to /run.
_TRANSIENT = ("/tmp/", "/run/", "/var/run/", "/var/cache/", "/var/log/")
# WordPress, Matomo and Joomla unpack their code there only while it is empty.
WEB_ROOT = "/var/www/html"


def is_transient(path: str) -> bool:
    """Whether a VOLUME at this path always ends with its task."""
    return f"{path}/".startswith(_TRANSIENT)


def target_of(mount: Mount) -> str:
    """The mount's target, written as the paths of VOLUMEs are."""
    return str(PurePosixPath(absolute_path(mount.target)))


def is_shipped(mount: Mount) -> bool:
    """Whether the mount is a writable copy of an image's files, such as the shipped files of a project."""
    return mount.image_writable and not mount.read_only


def mount_at(path: str, mounts: Iterable[Mount]) -> Mount | None:
    """The mount whose target is the path. Shipped files are none, as they only fill the path."""
    return next((mount for mount in mounts if target_of(mount) == path and not is_shipped(mount)), None)


def mount_implicit(task: Task, implicit: Iterable[Mount]) -> None:
    """Give a command or a restore test its service's implicit volumes, like named ones."""
    mounts = task.spec.container.mounts
    for one in [one for one in implicit if mount_at(one.target, mounts) is None]:
        shipped = next((mount for mount in mounts if target_of(mount) == one.target), None)
        (mounts.add() if shipped is None else shipped).CopyFrom(one)


def nearest_mount(path: str, mounts: Iterable[Mount]) -> Mount | None:
    """The mount at the path, or else the innermost one above it."""
    above = (mount for mount in mounts if PurePosixPath(path).is_relative_to(target_of(mount)))
    return max(above, key=lambda mount: len(target_of(mount)), default=None)


def is_disposable(path: str, mounts: Iterable[Mount]) -> bool:
    """Whether an unnamed volume or a tmpfs declares that the files at the path end with their task."""
    mount = nearest_mount(path, mounts)
    is_own = mount is not None and mount.type in (Mount.TYPE_VOLUME, Mount.TYPE_TMPFS)
    return mount is not None and is_own and not mount.read_only and not keeps_writes(mount)


def is_given_up(path: str, mounts: Sequence[Mount]) -> bool:
    """Whether the next task does without the written files: they are disposable, or shipped files have got `:ro`."""
    mount = mount_at(path, mounts)
    return is_disposable(path, mounts) or (mount is not None and mount.type == Mount.TYPE_IMAGE)


def may_receive(mount: Mount) -> bool:
    """Whether the mount is a named volume that can be filled from the directory of a VOLUME."""
    return bool(claims_in([mount]).volumes) and not mount.read_only and not mount.volume_subpath


def ending_volumes(status: ContainerStatus) -> list[str]:
    """The VOLUMEs without a mount whose files may matter, and that no later task takes over."""
    paths = (*status.unmounted_volumes, *(one.image_path for one in status.hidden_volumes))
    kept = reported(status)
    return [path for path in paths if path not in kept and not is_transient(path)]


def remedies(path: str) -> str:
    """The two mounts with which any change of the service is possible."""
    return (
        f"to keep the files, mount a new named volume there, which receives them (volumes: [NAME:{path}]); "
        f"if they are disposable, mount an unnamed volume or a tmpfs (volumes: [{path}])"
    )
