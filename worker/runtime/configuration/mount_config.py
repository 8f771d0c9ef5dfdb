"""Translates a task's mounts for config.json: validation, options, order.

Pure, except that the source of a bind is checked, and created if the spec asks for it.
"""

import os
import re
from collections.abc import Iterable
from dataclasses import replace
from functools import cache
from pathlib import Path

from flota.base.files import path_checks
from flota.specs.containers.container_settings import absolute_path
from flota.specs.messages.diagnostics import Diagnostic
from flota.specs.messages.error_reasons import Reason
from flota.specs.volumes.missing_source import is_docker_state, remedy
from flota.v1.types_pb2 import Mount
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.filesystem import mounts

_PROPAGATIONS = {
    Mount.PROPAGATION_RPRIVATE: "rprivate",
    Mount.PROPAGATION_PRIVATE: "private",
    Mount.PROPAGATION_RSHARED: "rshared",
    Mount.PROPAGATION_SHARED: "shared",
    Mount.PROPAGATION_RSLAVE: "rslave",
    Mount.PROPAGATION_SLAVE: "slave",
}
_TMPFS_MODE = 0o1777


def target(path: str) -> str:
    """A mount's path in the container, normalized. Raises BadContainer."""
    if not path.startswith("/"):
        raise BadContainer(f"invalid mount target {path!r}: must be an absolute path")
    result = absolute_path(path)
    if result == "/":
        raise BadContainer(f"invalid mount target {path!r}: the root of the container cannot be mounted over")
    return result


def bind(mount: Mount) -> HostMount:
    """A bind mount of a path of the node. Raises BadContainer."""
    source = Path(mount.source)
    if not source.is_absolute():
        raise BadContainer(f"invalid mount source {mount.source!r} (bind): must be an absolute path")
    if mount.bind_create_source and not path_checks.exists(source):
        try:
            source.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise BadContainer(f"invalid mount source {mount.source!r} (bind): {error.strerror}") from None
    if not path_checks.exists(source):
        text = f"invalid mount source {mount.source!r} (bind): there is no such path on this node"
        is_plain = not (mount.source.endswith("/docker.sock") or is_docker_state(mount.source))
        raise BadContainer(Diagnostic(f"{text} ({remedy(mount.source)})", Reason.NO_BIND_SOURCE if is_plain else ""))
    propagation = _PROPAGATIONS[mount.bind_propagation]
    if propagation.endswith("shared") and not mounts.shared(source.resolve()):
        raise BadContainer(
            f"invalid bind propagation {propagation} of {mount.source!r}: that is not on a shared mount of this node"
        )
    if mount.bind_nonrecursive:
        # Use the non-recursive propagation mode, such as "private". With "rprivate", crun would make the bind
        # recursive.
        return directory(mount, str(source), "bind", propagation.removeprefix("r"))
    bound = directory(mount, str(source), "rbind", propagation)
    if mount.read_only and not mount.bind_writable_below and path_checks.is_dir(source) and _can_set_all():
        # Recursively read-only, as in Docker. crun supports this only for directories, and files have no submounts.
        return replace(bound, options=(*bound.options, "rro"))
    return bound


@cache
def _can_set_all() -> bool:
    """Whether the kernel has mount_setattr(2), which makes a tree of mounts read-only recursively."""
    release = [int(number) for number in re.findall(r"\d+", os.uname().release)[:2]]
    return tuple(release) >= (5, 12)


def directory(
    mount: Mount, source: str, kind: str = "rbind", propagation: str = "rprivate", *, read_only: bool = False
) -> HostMount:
    """Mount a directory or file of this node at the mount's target."""
    options = (kind, propagation, "ro" if mount.read_only or read_only else "rw")
    return HostMount(target(mount.target), "bind", source, options)


def tmpfs(mount: Mount) -> HostMount:
    """A tmpfs mount."""
    own = list(mount.tmpfs_options)
    usual = [option for option in ("nosuid", "nodev", "noexec") if option.removeprefix("no") not in own]
    options = [*usual, *own, f"mode={mount.tmpfs_mode or _TMPFS_MODE:o}"]
    if mount.tmpfs_size_bytes:
        options.append(f"size={mount.tmpfs_size_bytes}")
    if mount.read_only:
        options.append("ro")
    return HostMount(target(mount.target), "tmpfs", "tmpfs", tuple(options))


def file(path: str, source: Path, *, read_only: bool) -> HostMount:
    """Return a bind mount of a single file that the daemon created."""
    return HostMount(target(path), "bind", str(source), ("bind", "rprivate", "ro" if read_only else "rw"))


def arrange(wanted: Iterable[HostMount], own: Iterable[HostMount]) -> list[HostMount]:
    """Return all mounts, parents first. `wanted` overrides flota's `own` at the same target. Raises BadContainer."""
    places: dict[str, HostMount] = {}
    for one in wanted:
        if one.target in places:
            raise BadContainer(f"duplicate mount target {one.target!r}: each place can be mounted once")
        places[one.target] = one
    for one in own:
        places.setdefault(one.target, one)
    return sorted(places.values(), key=lambda one: one.target.count("/"))
