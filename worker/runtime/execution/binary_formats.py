"""Finds out whether the kernel runs a foreign program through binfmt_misc, as with an emulator. Blocks.

The format of the entries is that of Documentation/admin-guide/binfmt-misc.rst.
"""

import errno
import os
from pathlib import Path

from flota.base import linux_calls
from flota.base.files import path_checks
from flota.base.processes import blocking_programs

_ENTRIES = Path("/proc/sys/fs/binfmt_misc")
# The bytes of an ELF header up to its architecture, by which emulators are registered.
_ELF_IDENTITY = 20
_PROBE_TIMEOUT = 5.0


def is_registered(program: str, head: bytes) -> bool:
    """Whether a listed format matches a file with this name and beginning. Raises OSError."""
    entries = (entry for entry in path_checks.matching(_ENTRIES, "*") if entry.name not in ("register", "status"))
    return any(_matches(os.fsdecode(entry.read_bytes()), program, head) for entry in entries)


def _matches(entry: str, program: str, head: bytes) -> bool:
    fields = dict(line.partition(" ")[::2] for line in entry.splitlines())
    if "enabled" not in fields:
        return False
    if "extension" in fields:
        return program.endswith(fields["extension"])
    magic = bytes.fromhex(fields["magic"])
    mask = int(fields.get("mask", "ff" * len(magic)), 16)
    found = head[int(fields["offset"]) :][: len(magic)].ljust(len(magic), b"\0")
    return not (int.from_bytes(found) ^ int.from_bytes(magic)) & mask


def is_emulated(head: bytes) -> bool:
    """Whether the kernel may run ELF files of this architecture. Raises OSError.

    A worker in a container cannot list the formats, so this executes a file that has only the header's first bytes.
    """
    with os.fdopen(linux_calls.memfd_create("elf-header"), "wb", buffering=0) as file:
        file.write(head[:_ELF_IDENTITY])
        try:
            blocking_programs.run([f"/proc/{os.getpid()}/fd/{file.fileno()}"], timeout=_PROBE_TIMEOUT)
        except OSError as error:
            return error.errno != errno.ENOEXEC
    return True
