"""Detects that files of the host were replaced, for example by apt."""

import os
import re
import ssl
from contextlib import suppress

from flota.base.files import small_files

_DELETED_LIBRARY = re.compile(rb"\.so\b[^/\n]{0,255} \(deleted\)$", re.MULTILINE)


def version(path: str | None) -> str:
    """Return a value that changes whenever the file changes; empty if there is no such file."""
    with suppress(OSError):
        status = os.stat(path or "")
        return f"{status.st_ino} {status.st_ctime_ns} {status.st_size}"
    return ""


def of_system_authorities() -> tuple[str, str]:
    """Return a value that changes with the system's CA certificates."""
    paths = ssl.get_default_verify_paths()
    return version(paths.cafile), version(paths.capath)


def uses_replaced_library(pid: int) -> bool:
    """Whether a process has loaded a shared library that has since been replaced or removed."""
    with suppress(OSError):
        return _DELETED_LIBRARY.search(small_files.read(f"/proc/{pid}/maps")) is not None
    return False
