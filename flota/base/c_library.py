"""The C library, for the system calls that Python's `os` lacks."""

import ctypes
import os

libc = ctypes.CDLL(None, use_errno=True)


def checked(result: int, what: str = "", *, path: object = None) -> int:
    """Return the result of a call of `libc`, or raise OSError if it is negative. The error names `what` and `path`."""
    if result >= 0:
        return result
    number = ctypes.get_errno()
    text = f"{what}: {os.strerror(number)}" if what else os.strerror(number)
    raise OSError(number, text) if path is None else OSError(number, text, str(path))
