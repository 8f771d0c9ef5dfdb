"""File descriptors that belong to a `with` block."""

import os


class Closing:
    """Like `contextlib.closing`, for a file descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def __enter__(self) -> int:
        return self._descriptor

    def __exit__(self, *_: object) -> None:
        os.close(self._descriptor)
