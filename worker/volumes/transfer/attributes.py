"""Serializes a file's attributes, except its mtime, to bytes that are equal exactly when the attributes are."""

import errno
import os
import stat
import struct
from typing import NamedTuple

# Mode, owner, group, size or device number.
_FIXED = struct.Struct("<IIIQ")
_LENGTH = struct.Struct("<I")
# The mode that marks an additional hard link to a file. It has no type bits.
HARD_LINK = 0
# The attributes of a file whose content cannot be read. No file has all type bits.
DAMAGED = _FIXED.pack(stat.S_IFMT(0o177777), 0, 0, 0)
# SELinux labels are not transferred, because each node's policy labels its own files.
_LOCAL = "security.selinux"


class Attributes(NamedTuple):
    """A file's attributes. `number` is its size or device number. `target` is a symlink's or hard link's target."""

    mode: int
    owner: int
    group: int
    number: int
    target: bytes
    extended: dict[str, bytes]


def read(place: int | str, status: os.stat_result, target: bytes = b"") -> bytes:
    """Serialize the attributes of an open file, or of a path from `tree.path_of`. Raises OSError."""
    mode = status.st_mode
    number = status.st_size if stat.S_ISREG(mode) else status.st_rdev if stat.S_IFMT(mode) in _DEVICES else 0
    parts = [target]
    for name in sorted(_names(place)):
        try:
            parts += [os.fsencode(name), os.getxattr(place, name)]
        except OSError as error:
            if error.errno != errno.ENODATA:
                raise
    return _FIXED.pack(mode, status.st_uid, status.st_gid, number) + _joined(parts)


_DEVICES = (stat.S_IFCHR, stat.S_IFBLK)


def hard_link(first_path: str) -> bytes:
    """Return the serialized attributes of a hard link to `first_path`."""
    return _FIXED.pack(HARD_LINK, 0, 0, 0) + _joined([os.fsencode(first_path)])


def _joined(parts: list[bytes]) -> bytes:
    return b"".join([_LENGTH.pack(len(part)) + part for part in parts]) if parts != [b""] else b""


def type_and_size(packed: bytes) -> tuple[int, int]:
    """Return the file type (as from stat.S_IFMT) and the `number` field."""
    mode, _, _, number = _FIXED.unpack_from(packed)
    return stat.S_IFMT(mode), number


def unpack(packed: bytes) -> Attributes:
    """Raises struct.error."""
    parts, at = [], _FIXED.size
    while at < len(packed):
        end = at + _LENGTH.size + _LENGTH.unpack_from(packed, at)[0]
        parts.append(packed[at + _LENGTH.size : end])
        at = end
    extended = {os.fsdecode(name): value for name, value in zip(parts[1::2], parts[2::2], strict=False)}
    mode, owner, group, number = _FIXED.unpack_from(packed)
    return Attributes(mode, owner, group, number, parts[0] if parts else b"", extended)


def write(place: int | str, wanted: Attributes, modified: int) -> None:
    """Apply the attributes and the mtime, in nanoseconds, to a file. Raises OSError."""
    # Change the owner first, because chown clears capabilities and the setuid bit.
    os.chown(place, wanted.owner, wanted.group)
    # Remove unwanted attributes, such as the default ACL that a new file inherits from its directory.
    for name in _names(place):
        if name not in wanted.extended:
            os.removexattr(place, name)
    for name, value in wanted.extended.items():
        os.setxattr(place, name, value)
    if not stat.S_ISLNK(wanted.mode):
        os.chmod(place, stat.S_IMODE(wanted.mode))
    os.utime(place, ns=(modified, modified))


def _names(place: int | str) -> list[str]:
    try:
        return [name for name in os.listxattr(place) if name != _LOCAL]
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            return []
        raise
