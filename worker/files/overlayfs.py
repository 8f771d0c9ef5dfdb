"""Whiteouts (character devices 0/0) and opaque directories, with which an overlayfs layer hides lower files.

See the kernel's filesystems/overlayfs.rst. `find_below` interprets them without a mount.
"""

import os
import stat
from collections.abc import Collection, Sequence

OPAQUE = "trusted.overlay.opaque"


def find_below(layers: Sequence[int], path: str, opaque: Collection[str]) -> tuple[int, str] | None:
    """Find `path` in unpacked layers (descriptors, topmost first). Returns its parent's descriptor and its name.

    The caller must close the descriptor. `opaque` lists the opaque directories of the layer above `layers`.
    """
    *folders, base = path.split("/")
    if any("/".join(folders[:count]) in opaque for count in range(len(folders) + 1)) or path in opaque:
        return None
    for layer in layers:
        here = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=layer)
        try:
            hidden = False
            for folder in folders:
                inside = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=here)
                os.close(here)
                here = inside
                hidden = hidden or is_opaque(here)
            status = os.lstat(base, dir_fd=here)
            if is_whiteout(status):
                return None
            return os.dup(here), base
        except FileNotFoundError:
            if hidden:
                return None
        except NotADirectoryError:
            # A file, a link or a whiteout hides all layers below.
            return None
        finally:
            os.close(here)
    return None


def is_opaque(directory: int) -> bool:
    """Whether the open directory is marked as opaque."""
    try:
        return os.getxattr(directory, OPAQUE) == b"y"
    except OSError:
        return False


def is_whiteout(status: os.stat_result) -> bool:
    """Whether the file is a whiteout, which marks a deleted file."""
    return stat.S_ISCHR(status.st_mode) and status.st_rdev == 0
