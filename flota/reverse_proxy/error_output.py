"""An HAProxy process's stderr, in a file in memory that cannot grow, also while no worker runs.

HAProxy prints a line for each request that is cancelled during a script. It ignores a write that fails.
"""

import os

from flota.base import linux_calls

_SIZE = 256 << 10


class ErrorOutput:
    """`file` shares its position with the process that gets it as stderr."""

    def __init__(self) -> None:
        descriptor = linux_calls.memfd_create("haproxy-stderr", sealable=True)
        self.file = os.fdopen(descriptor, "r+b", buffering=0)
        self.file.truncate(_SIZE)
        linux_calls.add_seals(descriptor, linux_calls.SEAL_GROW)

    def text(self) -> str:
        """Return what the process has printed since `make_room` last discarded it."""
        return os.pread(self.file.fileno(), self.file.tell(), 0).decode(errors="replace")

    def make_room(self) -> None:
        """Discard the text if it fills half of the file, so that the report of a crash still fits."""
        if self.file.tell() > _SIZE // 2:
            self.file.seek(0)
