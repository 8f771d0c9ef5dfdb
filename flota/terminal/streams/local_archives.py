"""Packs and extracts the tar archives of `flota cp` on the user's machine.

A task decides what its archive contains, so `extract` writes nothing outside its target, and creates no devices and no
setuid files. tarfile's extraction filters do not fit: `data` refuses absolute links and drops owners, and `tar` creates
devices and drops the write permissions of groups.
"""

import errno
import io
import os
import secrets
import shutil
import stat
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from flota.base.files import path_checks
from flota.base.files.tars import BoundedTar
from flota.terminal.failures import CommandFailed

# The bytes of an archive in one message.
CHUNK = 1 << 20
# The buffer of tarfile, which copies all of it for each header.
_TAR_BUFFER = 64 << 10


def check_new_name(destination: str, *, exists: bool, is_directory: bool) -> None:
    """Raise CommandFailed unless the source can take the place of `destination`, which is not a directory."""
    if is_directory and exists:
        raise CommandFailed(f"cannot copy a directory to the file {destination}")
    if not is_directory and destination.endswith(("/", "/.")):
        raise CommandFailed(f"no such directory: {destination}")


def target_of(destination: str, name: str, *, is_directory: bool) -> Path:
    """The local path that a source called `name` gets. Raises CommandFailed."""
    path = Path(os.path.realpath(destination))
    if path_checks.is_dir(path):
        return path / name
    if path_checks.exists(destination) and not path_checks.is_file(path):
        raise CommandFailed(f"cannot copy to {destination}: a file or directory is needed, or - for a tar archive")
    check_new_name(destination, exists=path_checks.exists(path), is_directory=is_directory)
    if not path_checks.is_dir(path.parent):
        raise CommandFailed(f"no such directory: {path.parent}")
    return path


def source_of(text: str, *, follow_link: bool) -> Path:
    """The local path to pack. Raises OSError if it is missing, or if `pack` would fail halfway on a permission."""
    source = Path(os.path.realpath(text) if follow_link else text)
    source.lstat()
    for path in _walk(source):
        if not path_checks.is_symlink(path) and not os.access(path, os.R_OK):
            raise OSError(errno.EACCES, os.strerror(errno.EACCES), str(path))
    return source


def pack(source: Path, name: str, *, keep_owners: bool) -> Iterator[bytes]:
    """Yield an archive in which `source` is called `name`. Raises OSError, CommandFailed."""
    with tarfile.open(fileobj=io.BytesIO(), mode="w") as headers:
        for path in _walk(source):
            member = headers.gettarinfo(path, str(name / path.relative_to(source)))
            # Skip sockets, which tar cannot store, and ".", which would change the destination's owner and mode.
            if member is None or member.name == os.curdir:
                continue
            if not keep_owners:
                member.uid = member.gid = 0
            yield member.tobuf(tarfile.GNU_FORMAT)
            if member.isreg():
                yield from _content(path, member.size)
    yield bytes(2 * tarfile.BLOCKSIZE)


def _walk(path: Path) -> Iterator[Path]:
    yield path
    if not path_checks.is_symlink(path) and path_checks.is_dir(path):
        for child in sorted(path.iterdir()):
            yield from _walk(child)


def _content(path: Path, size: int) -> Iterator[bytes]:
    with path.open("rb") as file:
        while left := size - file.tell():
            if not (data := file.read(min(left, CHUNK))):
                raise CommandFailed(f"{path} shrank while it was copied")
            yield data
    yield bytes(-size % tarfile.BLOCKSIZE)


def extract(stream: IO[bytes], target: Path, *, keep_owners: bool) -> list[str]:
    """Extract an archive of one file or directory as `target`, which comes from `target_of`.

    Returns the names of the special files that were left out. Raises OSError, CommandFailed.
    """
    skipped, directories = [], []
    try:
        with BoundedTar.open(fileobj=stream, mode="r|", bufsize=_TAR_BUFFER) as archive:
            for member in archive:
                path = _inside(target, member.name)
                if member.isdev():
                    skipped.append(member.name)
                elif not member.isdir():
                    _replace(archive, member, path, target, keep_owners)
                elif path_checks.is_symlink(path) or not path_checks.is_dir(path):
                    path.mkdir(0o700)
                    directories.append((member, path))
    except tarfile.TarError as error:
        raise CommandFailed(f"the task's archive is invalid: {error}") from None
    # Directories come last, because their modes may forbid writing.
    for member, path in reversed(directories):
        _set_attributes(member, path, keep_owners)
    return skipped


def _inside(target: Path, name: str) -> Path:
    """Return the local path of the archive member `name`, with its first component replaced by `target`."""
    parts = name.split("/")[1:]
    path = target.joinpath(*parts)
    if os.pardir in parts or os.path.realpath(path.parent) != str(path.parent):
        raise CommandFailed(f"cannot copy {name!r}: its path leads through a symbolic link or out of {target}")
    return path


def _replace(archive: tarfile.TarFile, member: tarfile.TarInfo, path: Path, target: Path, keep_owners: bool) -> None:
    """Create a file or link under a temporary name, so that an interrupted copy leaves the old one intact."""
    new = path.with_name(f".flota-{secrets.token_hex(8)}")
    try:
        if member.issym():
            new.symlink_to(member.linkname)
        elif member.islnk():
            os.link(_inside(target, member.linkname), new, follow_symlinks=False)
        else:
            content = archive.extractfile(member)
            assert content is not None
            with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                shutil.copyfileobj(content, file)
        _set_attributes(member, new, keep_owners)
        new.replace(path)
    except OSError as error:
        raise CommandFailed(f"cannot write {path}: {error.strerror}") from None
    finally:
        new.unlink(missing_ok=True)


def _set_attributes(member: tarfile.TarInfo, path: Path, keep_owners: bool) -> None:
    if keep_owners:
        os.lchown(path, member.uid, member.gid)
    if not path_checks.is_symlink(path):
        # A setgid program gives away its group, so it is kept only with the group that it had in the task.
        setgid = stat.S_ISGID if keep_owners or member.isdir() else 0
        path.chmod(member.mode & (0o777 | stat.S_ISVTX | setgid))
        os.utime(path, (member.mtime, member.mtime))
