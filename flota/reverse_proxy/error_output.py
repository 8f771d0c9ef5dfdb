"""An HAProxy process's stderr, in a file in memory that cannot grow, also while no worker runs.

HAProxy prints a line for each request that is cancelled during a script. It ignores a write that fails.
"""

import fcntl
import os

_SIZE = 256 << 10


class ErrorOutput:
    """`file` shares its position with the process that gets it as stderr."""

    def __init__(self) -> None:
        descriptor = os.memfd_create("haproxy-stderr", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        self.file = os.fdopen(descriptor, "r+b", buffering=0)
        self.file.truncate(_SIZE)
        fcntl.fcntl(descriptor, fcntl.F_ADD_SEALS, fcntl.F_SEAL_GROW)

    def text(self) -> str:
        """Return what the process has printed since `make_room` last discarded it."""
        return os.pread(self.file.fileno(), self.file.tell(), 0).decode(errors="replace")

    def make_room(self) -> None:
        """Discard the text if it fills half of the file, so that the report of a crash still fits."""
        if self.file.tell() > _SIZE // 2:
            self.file.seek(0)
