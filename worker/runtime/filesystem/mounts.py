"""Mounts overlay roots, tmpfs and binds through system calls, and lists the mounts below a directory.

An overlay's mount options must fit into one memory page, even with many layers, so layers are given as relative paths.
A single mounting thread has the layer store as its private working directory (unshare(CLONE_FS)). Everything here
blocks: do not call it on the event loop.
"""

import ctypes
import errno
import os
import re
import shutil
import stat
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from flota.base.c_library import checked, libc
from flota.base.files import path_checks
from flota.base.files.descriptors import Closing
from flota.base.processes import blocking_programs
from flota.base.threads import Threads

MS_RDONLY = 1
MS_NOSUID = 2
MS_NODEV = 4
MS_NOEXEC = 8
_MS_REMOUNT = 32
_MS_BIND = 4096
_MS_REC = 16384
_MS_PRIVATE = 1 << 18
_SYS_OPEN_TREE = 428
_SYS_OPENAT2 = 437
_AT_FDCWD = -100
_OPEN_TREE_CLONE = 1
_RESOLVE_IN_ROOT = 0x10
_OPEN_ATTEMPTS = 10_000
_MNT_DETACH = 2
_ESCAPE = re.compile(r"\\([0-7]{3})")


def mount(source: str, target: Path, kind: str, flags: int = 0, data: str = "") -> None:
    """mount(2). Raises OSError."""
    checked(libc.mount(source.encode(), os.fsencode(target), kind.encode(), flags, data.encode() or None), path=target)


def unmount(target: Path) -> None:
    """Unmount everything at `target`, lazily. No error if nothing is mounted."""
    while True:
        if libc.umount2(os.fsencode(target), _MNT_DETACH) != 0:
            number = ctypes.get_errno()
            if number in (errno.EINVAL, errno.ENOENT):
                return
            raise OSError(number, os.strerror(number), str(target))


def bind(source: Path, target: Path) -> None:
    """Mount the tree at `source` at `target`, too. Raises OSError."""
    mount(str(source), target, "", _MS_BIND | _MS_REC)


def secret_tmpfs(target: Path, size: int, *, again: bool = False) -> None:
    """Mount a tmpfs that is never swapped out, if the kernel supports that. Raises OSError.

    With `again`, resize the existing tmpfs instead.
    """
    data = f"mode=0700,size={size}"
    flags = MS_NOSUID | MS_NODEV | MS_NOEXEC | (_MS_REMOUNT if again else 0)
    try:
        mount("tmpfs", target, "tmpfs", flags, f"{data},noswap")
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        mount("tmpfs", target, "tmpfs", flags, data)


def small_tmpfs(target: Path, size: int) -> None:
    """Mount a tmpfs for a few files. Raises OSError."""
    mount("tmpfs", target, "tmpfs", MS_NOSUID | MS_NODEV | MS_NOEXEC, f"mode=0700,size={size},nr_inodes=16")


def open_inside(root: Path, path: str, flags: int) -> int:
    """open(2) a path below `root` without letting a symlink escape, even under concurrent changes. Raises OSError."""
    with Closing(os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as top:
        how = struct.pack("QQQ", flags | os.O_CLOEXEC, 0, _RESOLVE_IN_ROOT)
        for _ in range(_OPEN_ATTEMPTS):
            found: int = libc.syscall(_SYS_OPENAT2, top, os.fsencode(path), how, len(how))
            # Any mount or rename on the machine while a ".." is being resolved causes EAGAIN (openat2(2)).
            if found >= 0 or ctypes.get_errno() != errno.EAGAIN:
                break
        return checked(found, path=Path(path))


def open_detached(directory: Path) -> int:
    """Open a directory without keeping its mount busy, if this process may copy the mount. Raises OSError."""
    flags = os.O_RDONLY | os.O_DIRECTORY
    copy = libc.syscall(_SYS_OPEN_TREE, _AT_FDCWD, os.fsencode(directory), _OPEN_TREE_CLONE | os.O_CLOEXEC)
    if copy < 0:
        return os.open(directory, flags)
    try:
        return os.open(".", flags, dir_fd=copy)
    finally:
        os.close(copy)


def bind_inside(root: Path, path: str, target: Path) -> None:
    """Bind-mount `path` below `root` without letting a symlink escape, even under concurrent changes. Raises OSError.

    `target` is created as a file or a directory, to match `path`.
    """
    with Closing(open_inside(root, path, os.O_PATH)) as found:
        if path_checks.is_dir(f"/proc/self/fd/{found}"):
            target.mkdir(parents=True)
        else:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch()
        mount(f"/proc/self/fd/{found}", target, "", _MS_BIND | _MS_REC)
        mount("", target, "", _MS_PRIVATE | _MS_REC)


def bind_at(source: Path, part: str, place: Path, *, read_only: bool) -> None:
    """Bind-mount `source`, or a `part` of it, at `place`, which is created if needed. Raises OSError."""
    found = open_inside(source, part, os.O_PATH) if part else os.open(source, os.O_PATH | os.O_CLOEXEC)
    try:
        if path_checks.is_dir(f"/proc/self/fd/{found}"):
            place.mkdir(parents=True, exist_ok=True)
        else:
            place.parent.mkdir(parents=True, exist_ok=True)
            place.touch()
        mount(f"/proc/self/fd/{found}", place, "", _MS_BIND | _MS_REC)
        mount("", place, "", _MS_PRIVATE | _MS_REC)
        if read_only:
            mount("", place, "", _MS_BIND | _MS_REMOUNT | MS_RDONLY)
    finally:
        os.close(found)


def unmount_below(directory: Path) -> None:
    """Unmount everything at and below `directory`. Raises OSError."""
    # Repeat until no mount is left. Otherwise deleting the directory would delete the mounted files.
    while found := below(directory):
        for target in found:
            unmount(target)


def unmount_directories(parent: Path) -> None:
    """Unmount everything at and below the directories in `parent`, and remove empty ones. Raises OSError.

    The node's mount table is large, so it is read only if a directory cannot be removed.
    """
    try:
        with os.scandir(parent) as entries:
            directories = [entry.path for entry in entries if entry.is_dir(follow_symlinks=False)]
        for directory in directories:
            libc.umount2(os.fsencode(directory), _MNT_DETACH)
            # This fails if anything is still mounted at or below the directory.
            os.rmdir(directory)
    except OSError:
        unmount_below(parent)


def delete(directory: Path) -> None:
    """Delete a directory without mounts in it. No error if it does not exist. Raises OSError."""
    for last in (False, False, True):
        try:
            shutil.rmtree(directory)
            return
        except RecursionError:
            # Containers can nest directories deeper than Python can recurse.
            blocking_programs.run(["rm", "-rf", "--one-file-system", "--", str(directory)], timeout=3600.0)
        except OSError as error:
            # An exiting monitor may write or rename one last file in the directory.
            if error.errno not in (errno.ENOTEMPTY, errno.ENOENT) or last:
                raise
        if not path_checks.exists(directory):
            return
    raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), str(directory))


def below(directory: Path) -> list[Path]:
    """Mount points at or below `directory` in this mount namespace, deepest first."""
    place = str(_as_listed(directory))
    prefix, escaped = f"{place}/", re.sub(r"[ \t\n\\]", lambda match: f"\\{ord(match[0]):03o}", place)
    with open("/proc/self/mountinfo") as file:
        text = file.read()
    found = []
    # A node with many containers has thousands of mounts: look only at lines with the directory's name.
    for line in text.splitlines() if escaped in text else ():
        if escaped in line:
            target = _ESCAPE.sub(lambda match: chr(int(match[1], 8)), line.split(" ", 5)[4])
            if target == place or target.startswith(prefix):
                found.append(Path(target))
    return sorted(found, key=lambda path: len(path.parts), reverse=True)


def is_mounted(path: Path) -> bool:
    """Whether `path` is a mount point, including a bind mount within the same file system."""
    return _as_listed(path) in below(path)


def _as_listed(path: Path) -> Path:
    """Resolve symlinks as the mount table does. `path` itself is not accessed, because it may be a hung share."""
    return Path(os.path.realpath(path.parent), path.name)


def shared(path: Path) -> bool:
    """Whether mounts below `path` propagate to other mount namespaces (`path` is on a shared mount)."""
    longest, result = "", False
    with open("/proc/self/mountinfo") as file:
        for line in file:
            fields = line.split(" ")
            target = _ESCAPE.sub(lambda match: chr(int(match[1], 8)), fields[4])
            if len(target) >= len(longest) and path.is_relative_to(target):
                longest, result = target, any(field.startswith("shared:") for field in fields[6 : fields.index("-", 6)])
    return result


class Mounter:
    """The mounting thread. `layers` is the parent directory of the layers."""

    def __init__(self, layers: Path) -> None:
        self.layers = layers
        self._thread = Threads("mounter", begin=self._own_directory)
        self._volatile = True

    def _own_directory(self) -> None:
        os.unshare(os.CLONE_FS)
        self.layers.mkdir(parents=True, exist_ok=True)
        os.chdir(self.layers)

    async def call[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `function` on the thread, one at a time."""
        return await self._thread.call(partial(function, *args, **kwargs))

    def overlay(
        self,
        target: Path,
        base: Path,
        layers: Sequence[str],
        upper: Path,
        work: Path,
        *,
        again: bool = False,
        seen: Callable[[Path], Path] | None = None,
        self_contained: bool = False,
    ) -> None:
        """Mount an overlay of `base`, `layers` (names or paths, lowest first) and the writable `upper`. Raises OSError.

        Must be called on the mounting thread. `again`: the same `upper` will be mounted again later. `seen` maps a
        directory to its idmapped mount (UserNamespace.inside). `self_contained`: disable the overlayfs features that
        make `upper` refer to lower files, so that it can become a layer.
        """
        # `upper` determines the root's owner and mode, so copy them from the top layer.
        top = os.stat(layers[-1] if layers else base)
        os.chown(upper, top.st_uid, top.st_gid)
        os.chmod(upper, stat.S_IMODE(top.st_mode))
        if seen is not None:
            base, upper, work = map(seen, (base, upper, work))
        with self._among_layers(seen):
            options = ",redirect_dir=off,metacopy=off,index=off" if self_contained else ""
            self._overlay(target, base, layers, upper, work, options, again=again)

    @contextmanager
    def _among_layers(self, seen: Callable[[Path], Path] | None) -> Iterator[None]:
        """Change the working directory to the idmapped mount of the layer store, if `seen` is given."""
        if seen is None:
            yield
            return
        os.chdir(seen(self.layers))
        try:
            yield
        finally:
            os.chdir(self.layers)

    def _overlay(
        self, target: Path, base: Path, layers: Sequence[str], upper: Path, work: Path, options: str, *, again: bool
    ) -> None:
        lower = ":".join(map(_escape, (*reversed(layers), str(base))))
        data = f"lowerdir={lower},upperdir={_escape(upper)},workdir={_escape(work)}{options}"
        if self._volatile and not again:
            # This root file system is never used again after a crash, so it need not be synced when it is unmounted.
            try:
                mount("overlay", target, "overlay", 0, data + ",volatile")
                return
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                self._volatile = False
        mount("overlay", target, "overlay", 0, data)

    def lowers(
        self, target: Path, base: Path, layers: Sequence[str], seen: Callable[[Path], Path] | None = None
    ) -> None:
        """Like `overlay`, but read-only. Must be called on the mounting thread. Raises OSError."""
        lower = ":".join(map(_escape, (*reversed(layers), str(base))))
        with self._among_layers(seen):
            mount("overlay", target, "overlay", MS_RDONLY, f"lowerdir={lower}")

    def stop(self) -> None:
        """Stop the thread."""
        self._thread.stop()


def _escape(path: Path | str) -> str:
    return re.sub(r"([\\:,])", r"\\\1", str(path))
