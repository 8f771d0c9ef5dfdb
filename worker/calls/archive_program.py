"""Copies files into and out of a container (`docker cp`, `flota cp`). A separate program in the container's root.

    python -m flota.worker.calls.archive_program ROOT stat|read|write PATH [keep-kinds] [owner=OWNER]
    python -m flota.worker.calls.archive_program ROOT export|layer

It chroots into ROOT first, so that no symlink of the container can escape. It loads no library or module afterwards,
because those would be the container's. If the container swaps a file for a device, pipe or symlink during the copy,
that content is not read.

`stat` and `read` print one line of JSON that describes PATH, and `read` follows it with a tar. `write` unpacks the tar
on its standard input into the directory PATH. With keep-kinds, it does not replace a directory with a file or vice
versa. With OWNER (user[:group] in the container), all files get that owner.

An error is one line on standard error. The exit status is 2 for a missing path, and 3 for an unsuitable one.
"""

# Preload the modules that tarfile imports lazily, because nothing can be imported after the chroot.
import bz2  # noqa: F401
import errno
import fcntl
import gzip  # noqa: F401
import json
import lzma  # noqa: F401
import os
import shutil
import stat
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from flota.base.files import path_checks
from flota.base.files.complete_io import raise_if_disk_error, read_attribute
from flota.base.files.tars import BoundedTar
from flota.worker.files.chroot import enter, keep_only_file_capabilities
from flota.worker.runtime.security.users import Account, UnknownAccount, resolve

MISSING, UNFIT = 2, 3
_OPAQUE, _REDIRECT, _CAPABILITY = "trusted.overlay.opaque", "trusted.overlay.redirect", "security.capability"
_LARGEST_TEXT = 8 << 20
# The bytes of an archive in one message, and in the pipes to this program.
CHUNK = 1 << 20
# The output buffer of tarfile, which copies all of it for each header.
_TAR_BUFFER = 64 << 10
# The file type bits of Go's os.FileMode, which Docker clients expect.
DIRECTORY = 1 << 31
_KINDS = {
    stat.S_IFDIR: DIRECTORY,
    stat.S_IFLNK: 1 << 27,
    stat.S_IFIFO: 1 << 25,
    stat.S_IFSOCK: 1 << 24,
    stat.S_IFBLK: 1 << 26,
    stat.S_IFCHR: (1 << 26) | (1 << 21),
}


def _described(path: Path, name: str) -> dict[str, object]:
    found = path.lstat()
    target = os.readlink(path) if path_checks.is_symlink(path) else ""
    return {
        "name": name,
        "size": found.st_size,
        "mode": stat.S_IMODE(found.st_mode) & 0o777 | _KINDS.get(stat.S_IFMT(found.st_mode), 0),
        "seconds": int(found.st_mtime),
        # Clients request the target next, so it must be absolute.
        "linkTarget": os.path.normpath(path.parent / target) if target else "",
    }


def _output(format: int) -> tarfile.TarFile:
    sizes: dict[str, Any] = {"bufsize": _TAR_BUFFER, "copybufsize": _TAR_BUFFER}
    return tarfile.open(fileobj=sys.stdout.buffer, mode="w|", format=format, **sizes)


def _read(path: Path, name: str) -> None:
    with _output(tarfile.GNU_FORMAT) as archive:
        _add(archive, path, name)
        if path_checks.is_dir(path) and not path_checks.is_symlink(path):
            for folder, directories, files in os.walk(path, onerror=raise_if_disk_error):
                for one in sorted([*directories, *files]):
                    destination = Path(folder, one)
                    _add(archive, destination, f"{name}/{destination.relative_to(path)}")


def _write(directory: Path, *, keep_kinds: bool, owner: Account | None) -> None:
    # Keep the small default buffer: tarfile decompresses a whole buffer at once, and copies the result for each read.
    with _Received.open(fileobj=sys.stdin.buffer, mode="r|*", errorlevel=2) as archive:
        for member in archive:
            if keep_kinds:
                _check_kind(directory / member.name, member)
            if owner is not None:
                member.uid, member.gid = owner.uid, owner.gid
            try:
                archive.extract(member, directory, numeric_owner=True)
            except tarfile.ExtractError as error:
                # Storage may refuse an owner, a mode or a time.
                raise_if_disk_error(error.__context__)


def _account(wanted: str) -> Account:
    """Resolve user[:group] with the container's /etc/passwd and /etc/group. Raises OSError."""
    passwd, group = (_text(Path(name)) for name in ("/etc/passwd", "/etc/group"))
    try:
        return resolve(wanted, (), passwd, group)
    except UnknownAccount as error:
        raise OSError(str(error)) from None


def _text(path: Path) -> str:
    if not path_checks.exists(path):
        return ""
    with _content(path) as file:
        return file.read(_LARGEST_TEXT).decode(errors="replace")


class _Received(BoundedTar):
    """A tar that replaces existing files with new ones instead of overwriting them, as Docker does."""

    # The chroot confines the members. The default filter would drop their owners and refuse absolute links.
    extraction_filter = staticmethod(tarfile.fully_trusted_filter)

    def makefile(self, tarinfo: tarfile.TarInfo, targetpath: Any) -> None:
        content = self.extractfile(tarinfo)
        assert content is not None
        # A temporary name keeps the old file intact if the disk is full or the archive is cut short.
        new = Path(targetpath).with_name(f".flota-{os.urandom(8).hex()}")
        try:
            _store(content, new, os.O_CREAT | os.O_EXCL)
            _replace(new, Path(targetpath))
        except OSError as error:
            raise OSError(f"cannot write {targetpath}: {error.strerror or error}") from None
        finally:
            with suppress(OSError):
                new.unlink()


def _replace(new: Path, path: Path) -> None:
    try:
        new.replace(path)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        # The file is a mount point, like /etc/hosts, so overwrite it in place.
        with _content(new) as content:
            _store(content, path, os.O_TRUNC)


def _store(content: IO[bytes], path: Path, flags: int) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK | flags, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        _check_regular(descriptor, path)
        shutil.copyfileobj(content, file)


@contextmanager
def _content(path: Path) -> Iterator[IO[bytes]]:
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    with os.fdopen(descriptor, "rb") as file:
        _check_regular(descriptor, path)
        yield file


def _check_regular(descriptor: int, path: object) -> None:
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        raise OSError(f"{path} changed its file type while it was copied")


def _export() -> None:
    with _output(tarfile.PAX_FORMAT) as archive:
        for folder, directories, files in os.walk("/", onerror=raise_if_disk_error):
            for name in sorted([*directories, *files]):
                path = Path(folder, name)
                _add(archive, path, str(path).lstrip("/"))


def _layer() -> None:
    """Write the root as a layer tar: whiteouts become .wh.NAME files, and opaque directories get .wh..wh..opq."""
    with _output(tarfile.PAX_FORMAT) as archive:
        for folder, directories, files in os.walk("/", onerror=raise_if_disk_error):
            if read_attribute(folder, _REDIRECT):
                raise OSError(f"{folder} was renamed in a way that a layer cannot represent")
            if folder != "/" and read_attribute(folder, _OPAQUE) == b"y":
                archive.addfile(tarfile.TarInfo(f"{folder}/.wh..wh..opq".lstrip("/")))
            for name in sorted([*directories, *files]):
                path = Path(folder, name)
                found = path.lstat()
                if stat.S_ISCHR(found.st_mode) and found.st_rdev == 0:
                    archive.addfile(tarfile.TarInfo(str(Path(folder, f".wh.{name}")).lstrip("/")))
                else:
                    _add(archive, path, str(path).lstrip("/"))


def _add(archive: tarfile.TarFile, path: Path, name: str) -> None:
    """Add one entry to the archive, including its file capabilities."""
    try:
        entry = archive.gettarinfo(str(path), name)
    except FileNotFoundError:
        # The file was deleted meanwhile.
        return
    if entry is None:
        # Sockets cannot be archived.
        return
    if entry.isreg():
        if capability := read_attribute(str(path), _CAPABILITY):
            value = capability.decode("utf-8", "surrogateescape")
            entry.pax_headers = {f"SCHILY.xattr.{_CAPABILITY}": value}
        with _content(path) as content:
            archive.addfile(entry, content)
    else:
        archive.addfile(entry)
    # tarfile would keep every entry in memory.
    archive.members.clear()  # type: ignore[attr-defined]


def _check_kind(destination: Path, member: tarfile.TarInfo) -> None:
    if (
        path_checks.is_symlink(destination)
        or not path_checks.exists(destination)
        or path_checks.is_dir(destination) == member.isdir()
    ):
        return
    kind, other = ("directory", "non-directory") if path_checks.is_dir(destination) else ("non-directory", "directory")
    raise NotADirectoryError(f"cannot overwrite {kind} {destination} with {other}")


def main(root: str, work: str, name: str = "", *more: str) -> int:
    """Run the requested operation, and return the exit status."""
    # A user's pipes have a limit, and a smaller pipe is only slower.
    with suppress(OSError):
        fcntl.fcntl(sys.stdin if work == "write" else sys.stdout, fcntl.F_SETPIPE_SZ, CHUNK)
    enter(root)
    if work in ("export", "layer"):
        (_export if work == "export" else _layer)()
        return 0
    keep_only_file_capabilities()
    path = Path("/") / name
    if not path_checks.lexists(path):
        print(f"Could not find the file {name} in container", file=sys.stderr)
        return MISSING
    if work == "write":
        if not path_checks.is_dir(path):
            print("extraction point is not a directory", file=sys.stderr)
            return UNFIT
        owner = next((_account(each.removeprefix("owner=")) for each in more if each.startswith("owner=")), None)
        _write(path, keep_kinds="keep-kinds" in more, owner=owner)
        return 0
    # DIRECTORY/. requests the directory's content without the directory itself.
    only_content = name == "." or name.endswith("/.")
    print(json.dumps(_described(path, "." if only_content else path.name or "/")), flush=True)
    if work == "read":
        _read(path, "." if only_content else path.name or ".")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except (OSError, tarfile.TarError) as error:
        print(error, file=sys.stderr)
        sys.exit(UNFIT)
