"""The options of mount(8) and tmpfs(5) that Docker accepts for a tmpfs, besides a size in bytes, a mode and ro."""

import re

# These are not stored.
DEFAULT_TMPFS_OPTIONS = ("rw", "noexec", "nosuid", "nodev", "defaults")
_FLAGS = (
    *("exec", "suid", "dev", "sync", "async", "dirsync", "atime", "noatime", "diratime", "nodiratime"),
    *("relatime", "norelatime", "strictatime", "nostrictatime"),
)
_NUMBER = re.compile(r"(?:uid|gid|nr_blocks)=\d+|nr_inodes=\d+[kmg]?|size=\d+%", re.IGNORECASE | re.ASCII)


def is_tmpfs_option(option: str) -> bool:
    """Whether the option is valid in Mount.tmpfs_options."""
    return option in _FLAGS or bool(_NUMBER.fullmatch(option))
