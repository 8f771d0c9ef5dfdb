"""Resolves mount targets through an image's symlinks, and prepares the root for the mounts. Blocks.

crun and runc differ in how they follow a dangling or relative link, so the worker gives them resolved targets. Links
inside a mount are left to the runtime: a mount may be a share that hangs, or be changed by another container.
"""

import os
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path

from flota.base.files import path_checks
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.filesystem import rootfs_paths

_KERNEL_TARGETS = ("/dev", "/proc", "/sys")


def resolve(root: Path, mounts: Iterable[HostMount]) -> list[HostMount]:
    """Return the mounts in the same order, each with its `resolved_target`. Raises BadContainer, OSError."""
    resolved, earlier = [], set(_KERNEL_TARGETS)
    for mount in mounts:
        target = rootfs_paths.real_path(root, mount.target, earlier)
        if target == "/":
            raise BadContainer(f"invalid mount target {mount.target!r}: it leads to the root")
        earlier.add(target)
        resolved.append(replace(mount, resolved_target=target))
    return resolved


def targets_of(mounts: Iterable[HostMount]) -> frozenset[str]:
    """Return the paths at which these mounts and the kernel's file systems hide the image."""
    return frozenset((*_KERNEL_TARGETS, *(mount.destination for mount in mounts)))


def is_mounted(root: Path, targets: Collection[str], path: str) -> bool:
    """Whether `path` leads into one of the mounts at `targets`, and thus out of the image. Raises OSError."""
    return rootfs_paths.is_within(rootfs_paths.real_path(root, path, targets), targets)


def make_parents(root: Path, targets: Collection[str]) -> set[Path]:
    """Create the missing parents of mount points, to which crun would give the mode 1755. Raises OSError.

    Returns the mount points and parents that the image lacks, relative to `root`.
    """
    added: set[Path] = set()
    for target in targets:
        if rootfs_paths.is_within(os.path.dirname(target), targets):
            continue
        path, missing = rootfs_paths.resolve(root, target), []
        while not path_checks.lexists(path):
            missing.append(path)
            path = path.parent
        added.update(entry.relative_to(root) for entry in missing)
        # If a file is in the way, the runtime reports it.
        for parent in reversed(missing[1:]) if path_checks.is_dir(path) else ():
            parent.mkdir()
            parent.chmod(0o755)
    return added
