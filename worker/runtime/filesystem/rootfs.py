"""Prepares a container's root file system and files before the OCI runtime is called.

    RUN/tasks/ID/            the bundle: config.json, record.json, conmon's files (exit, pid, …), and
                 rootfs      the overlay
                 files       secrets and configs, a tmpfs without swap
                 mounts/N    parts of volumes
                 volumes/N   anonymous volumes with driver options
                 network     /etc/hosts, hostname and resolv.conf, writable in the container: a small tmpfs
    STATE/tasks/ID/          log
                   upper, work   the overlay's writable layer
                   images/N      the writable layers of image mounts; N-SUFFIX is that of a step with another user
                   volumes/N     anonymous volumes; they stay as long as the log
    STATE/skeleton           the layer below every image: mount points

RUN is usually in memory, and as little as possible is created on the disk, where a new file costs ten times as much.
Runs on the mounting thread. Removing the container's two directories removes everything that is made here.
"""

import json
import os
from collections.abc import Callable, Collection
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path

from flota.base.files import path_checks, small_files
from flota.base.files.descriptors import Closing
from flota.specs.containers.host_lines import written
from flota.specs.ids import container_id
from flota.worker.runtime.configuration import bundle, mount_config
from flota.worker.runtime.configuration.bundle import HostMount
from flota.worker.runtime.container import BadContainer, Container, ContainerError, PlacedFile
from flota.worker.runtime.filesystem import mounts, rootfs_paths
from flota.worker.runtime.filesystem.image_lookups import ImageLookups
from flota.worker.runtime.security.user_namespace import UserNamespace
from flota.worker.runtime.security.users import Account

_FILES_SLACK = 64 << 10
# A file in a tmpfs takes whole pages, which have 4, 16 or 64 KiB on arm64.
_PAGE = os.sysconf("SC_PAGE_SIZE")
_NETWORK = "network"
_FILES = "files"
# The maximum number of bytes that a container can add to its /etc/hosts, hostname and resolv.conf.
_NETWORK_FILES_SLACK = 1 << 20


_SKELETON_DIRECTORIES = ("dev", "etc", "proc", "sys")
# Programs check for Docker's /.dockerenv to detect that they run in a container.
_SKELETON_FILES = ("etc/hosts", "etc/hostname", "etc/resolv.conf", ".dockerenv")
# Older tools and older versions of Java read the mount table from /etc/mtab.
_MOUNTS = ("etc/mtab", "/proc/mounts")


@dataclass(frozen=True)
class ContainerPaths:
    """The directories and files of one container."""

    bundle: Path
    state: Path
    skeleton: Path

    @cached_property
    def rootfs(self) -> Path:
        """The mount point of the overlay."""
        return self.bundle / "rootfs"

    @cached_property
    def config(self) -> Path:
        """The runtime's configuration of the container."""
        return self.bundle / "config.json"

    @cached_property
    def log(self) -> Path:
        """The container's log."""
        return self.state / "log"


@lru_cache(maxsize=1024)
def container_paths(bundles: Path, states: Path, skeleton: Path, container_id: str) -> ContainerPaths:
    """The paths of a container with its bundle and its state in these directories."""
    return ContainerPaths(bundles / container_id, states / container_id, skeleton)


def make_skeleton(skeleton: Path) -> None:
    """Create the lowest layer, with the standard mount points, so that no container creates them in its own layer.

    An image's own files hide these entries.
    """
    for name in _SKELETON_DIRECTORIES:
        (skeleton / name).mkdir(parents=True, exist_ok=True)
        (skeleton / name).chmod(0o755)
    for name in _SKELETON_FILES:
        _write(skeleton / name, b"", 0o644)
    link, target = _MOUNTS
    if not path_checks.is_symlink(skeleton / link):
        (skeleton / link).symlink_to(target)


def assemble(
    container: Container,
    paths: ContainerPaths,
    mounter: mounts.Mounter,
    lookups: ImageLookups,
    users: UserNamespace | None = None,
    *,
    self_contained: bool = False,
) -> tuple[Account, list[HostMount]]:
    """Mount the root and write the container's files. Returns the account to run as, and the mounts of the files.

    `users` is the container's user namespace; `self_contained`: see Mounter.overlay.
    Raises BadContainer, ContainerError.
    """
    try:
        upper, work = paths.state / "upper", paths.state / "work"
        for directory in (paths.bundle, paths.state):
            directory.mkdir(parents=True, exist_ok=True)
        for directory in (paths.rootfs, upper, work):
            directory.mkdir(exist_ok=container.again)
        with users.acting() if users is not None else nullcontext():
            seen = users.inside if users is not None else None
            mounter.overlay(
                paths.rootfs,
                paths.skeleton,
                container.layers,
                upper,
                work,
                again=container.again,
                seen=seen,
                self_contained=self_contained,
            )
            account = lookups.account(container, paths.rootfs)
            _working_directory(container, paths.rootfs, account, _owner(users))
        own = _owner(users)
        network = _network_files(container, paths.bundle, own)
        # The first mount of a target wins, so a config or secret replaces a generated file.
        return account, [*_placed_files(container.files, paths.bundle, own), *network]
    except OSError as error:
        raise ContainerError(f"the container's root could not be made: {error}") from None


def _owner(users: UserNamespace | None) -> Account:
    """Return the host account that the container's root user maps to."""
    return Account(0, 0, (), "") if users is None else Account(users.ids.first_user, users.ids.first_group, (), "")


def _working_directory(container: Container, rootfs: Path, account: Account, root: Account) -> None:
    wanted = bundle.directory(container)
    if wanted == "/":
        return
    path = rootfs_paths.resolve(rootfs, wanted)
    if path_checks.is_dir(path):
        return
    existing = next(one for one in (path, *path.parents) if path_checks.exists(one))
    if not path_checks.is_dir(existing):
        raise BadContainer(f"invalid workdir {wanted!r}: /{existing.relative_to(rootfs)} is a file in the image")
    missing = [one for one in (path, *path.parents) if not path_checks.exists(one)]
    for one in reversed(missing):
        one.mkdir()
        one.chmod(0o755)
        os.chown(one, root.uid + account.uid, root.gid + account.gid)


def _network_files(container: Container, directory: Path, root: Account) -> list[HostMount]:
    contents = {
        "hosts": "".join(map(written, container.sandbox.hosts)),
        "hostname": f"{container.hostname}\n",
        "resolv.conf": container.sandbox.resolv_conf,
    }
    place = directory / _NETWORK
    place.mkdir()
    # As in Docker, a container may write to its copies; the limit keeps them from filling the node's memory.
    size = _NETWORK_FILES_SLACK + sum(-(-len(text.encode()) // _PAGE) * _PAGE for text in contents.values())
    mounts.small_tmpfs(place, size)
    os.chown(place, root.uid, root.gid)
    result = []
    for name, text in contents.items():
        source = place / name
        _write(source, text.encode(), 0o644, root.uid, root.gid)
        if name == "hostname":
            source = _link_with_id(source, container_id(container.id))
        result.append(mount_config.file(f"/etc/{name}", source, read_only=False))
    return result


def _link_with_id(file: Path, docker_id: str) -> Path:
    """Programs find their container's id by searching /proc/self/mountinfo for Docker's containers/ID/hostname."""
    link = file.parent / "containers" / docker_id / file.name
    for directory in (link.parent.parent, link.parent):
        directory.mkdir()
        directory.chmod(0o755)
    link.hardlink_to(file)
    return link


def reset_generated_files(paths: ContainerPaths, mount_targets: Collection[str]) -> None:
    """Replace what an image has kept of its build machine's generated files, as Docker does. Raises OSError.

    A link at /etc/resolv.conf may lead to a place that another mount hides, and a regular /etc/mtab is stale.
    """
    directory = rootfs_paths.resolve(paths.rootfs, "/etc")
    for name in ("hosts", "hostname", "resolv.conf"):
        if path_checks.is_symlink(file := directory / name):
            file.unlink()
            file.touch(0o644)
    name, target = _MOUNTS
    file = directory / "mtab"
    if f"/{name}" in mount_targets or path_checks.is_symlink(file):
        return
    if path_checks.is_file(file) and not path_checks.lexists(paths.state / "upper" / name):
        file.unlink()
        file.symlink_to(target)


def network_file(paths: ContainerPaths, name: str) -> Path:
    """Return the host file that is mounted at /etc/NAME in the container."""
    file = paths.bundle / _NETWORK / name
    # Earlier releases kept the file directly in the bundle.
    return file if path_checks.exists(file) else paths.bundle / name


def edit_hosts(paths: ContainerPaths, change: Callable[[str], str]) -> None:
    """Rewrite /etc/hosts of a running container with `change`, in place: the inode stays the same."""
    file = network_file(paths, "hosts")
    text = file.read_text(errors="surrogateescape")
    if (changed := change(text)) != text:
        owner = file.stat()
        _write(file, changed.encode(errors="surrogateescape"), 0o644, owner.st_uid, owner.st_gid)


def renew_files(paths: ContainerPaths, files: tuple[PlacedFile, ...]) -> bool:
    """Rewrite a running container's secrets and configs in place, and return whether any changed. Raises OSError."""
    place = paths.bundle / _FILES
    config = json.loads(paths.config.read_text())
    sources = {mount["destination"]: Path(mount["source"]) for mount in config["mounts"]}

    def source_of(file: PlacedFile) -> Path:
        target = mount_config.target(file.path)
        return sources.get(config.get("annotations", {}).get(bundle.target_annotation(target), target), place)

    existing = [(file, source) for file in files if (source := source_of(file)).parent == place]
    changed = [(one, source) for one, source in existing if source.read_bytes() != one.data]
    if changed:
        # Grow the tmpfs to hold the old and the new content at the same time.
        mounts.secret_tmpfs(
            place, 2 * _tmpfs_size(files) + sum(source.stat().st_size for _, source in existing), again=True
        )
    # The directory belongs to the container's root user. File owners are offsets from that ID, as at creation.
    root = place.stat()
    for one, source in changed:
        _write(source, one.data, one.mode, root.st_uid + one.uid, root.st_gid + one.gid)
    return bool(changed)


def _tmpfs_size(files: tuple[PlacedFile, ...]) -> int:
    return sum(-(-len(one.data) // _PAGE) * _PAGE for one in files) + _FILES_SLACK


def _placed_files(files: tuple[PlacedFile, ...], directory: Path, root: Account) -> list[HostMount]:
    if not files:
        return []
    place = directory / _FILES
    place.mkdir()
    mounts.secret_tmpfs(place, _tmpfs_size(files))
    os.chown(place, root.uid, root.gid)
    result = []
    for number, one in enumerate(files):
        source = place / str(number)
        _write(source, one.data, one.mode, root.uid + one.uid, root.gid + one.gid)
        result.append(mount_config.file(one.path, source, read_only=True))
    return result


def _write(file: Path, data: bytes, mode: int, uid: int = 0, gid: int = 0) -> None:
    """Write a file with exactly this mode, independent of the umask."""
    with Closing(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)) as descriptor:
        small_files.write_all(descriptor, data)
        os.fchown(descriptor, uid, gid)
        os.fchmod(descriptor, mode)
