"""Names the folders that a task has written beside its code, and says how to take them out of the kept path. Pure."""

import re
from collections.abc import Iterable, Sequence

from flota.specs.volumes.image_volumes import is_disposable, nearest_mount, target_of
from flota.v1.types_pb2 import KeptPath, Mount

_MAX_SHOWN = 8
# A path that means itself in a Compose file's list.
_PLAIN = re.compile(r"[\w./@+-]+")


def written_folders(paths: Iterable[KeptPath], mounts: Iterable[Mount]) -> list[str]:
    """Return the written folders at or above which `mounts` have nothing new."""
    volumes = [mount for mount in mounts if mount.type != Mount.TYPE_IMAGE]
    return [
        folder
        for kept in paths
        for folder in kept.written_folders
        if (mount := nearest_mount(folder, volumes)) is None or len(target_of(mount)) < len(kept.path)
    ]


def are_all_disposable(kept: KeptPath, mounts: Sequence[Mount]) -> bool:
    """Whether the mounts declare everything disposable that is written at the kept path."""
    folders = kept.written_folders
    return bool(folders) and not kept.has_other_writes and all(is_disposable(folder, mounts) for folder in folders)


def listed(paths: Sequence[str]) -> str:
    return ", ".join(paths[:_MAX_SHOWN]) + (", …" if len(paths) > _MAX_SHOWN else "")


def folder_remedies(folders: Sequence[str]) -> str:
    path = folders[0] if len(folders) == 1 and _PLAIN.fullmatch(folders[0]) else "PATH"
    return (
        f"for data, mount a named volume, which receives the files (volumes: [NAME:{path}]); "
        f"for disposable files, such as a cache, mount a tmpfs (tmpfs: [{path}])"
    )
