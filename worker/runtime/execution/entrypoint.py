"""Finds out why a container's program cannot be executed.

The kernel returns the same error for a missing interpreter, a missing loader and a missing program, and reports it only
inside the container. Only programs in the image are checked, not those on mounts.

A fault explains a start that has failed. If it is certain, it also rejects a replacement before the old task stops.
"""

import errno
import os
import platform
import posixpath
import re
import stat
import struct
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from flota.base import linux_calls
from flota.base.files import path_checks
from flota.base.processes import blocking_programs
from flota.specs.messages.diagnostics import Diagnostic
from flota.specs.messages.error_reasons import Reason
from flota.worker.runtime.container import BadProgram
from flota.worker.runtime.filesystem import rootfs_paths
from flota.worker.runtime.security.users import Account

_HEAD = 4096
_MAX_ENV_SIZE = 4 << 20
# Lines with options or variables do not match, because those can change the search.
_ENV_LINE = re.compile(rb"#![ \t]*((?:/usr)?/bin/env)[ \t]+(\w[\w.+-]*\r?)[ \t]*\n")
_NAME_TABLE = re.compile(rb"(?:\0[\w.\[-]+){2,}")
_INTERPRETER = 3
_MACHINES = {2: "sparc", 3: "i386", 8: "mips", 20: "ppc", 21: "ppc64", 22: "s390x", 40: "arm", 62: "x86_64"}
_MACHINES |= {183: "aarch64", 243: "riscv64", 258: "loongarch64"}
# Other architectures that a 64-bit machine runs.
_ALSO = {"x86_64": {"i386"}, "aarch64": {"arm"}}

_BINARY_FORMATS = Path("/proc/sys/fs/binfmt_misc")
# The bytes of an ELF header up to its architecture, by which emulators are registered.
_ELF_IDENTITY = 20
_PROBE_TIMEOUT = 5.0


def check(
    root: Path,
    program: str,
    directory: str,
    search: Sequence[str],
    covered: Callable[[str], bool],
    *,
    account: Account | None = None,
    has_init: bool = False,
) -> None:
    """Resolve `program` with the working directory `directory` and PATH `search`, and check it. Raises BadProgram.

    `covered` returns whether a container path is on a mount, and thus not in the image. `account` has the user's IDs
    on the host, and is None for root.
    """
    faults: list[BadProgram] = []
    for place in _places(program, directory, search):
        if covered(place):
            return
        if not rootfs_paths.is_there(root, place):
            continue
        try:
            _check_file(root, place, directory, covered, account, has_init)
        except BadProgram as fault:
            is_executable = _is_executable(rootfs_paths.resolve(root, place))
            # The runtime tries only the first executable file. The init process goes on to the next ones.
            if not fault.is_certain or (is_executable and not has_init):
                raise
            faults.insert(0 if is_executable else len(faults), fault)
        else:
            _check_env_interpreter(root, place, directory, search, covered)
            return
    if faults:
        raise faults[0]
    where = "" if "/" in program else f" (PATH is {':'.join(search)})"
    raise _bad(program, f"is not in the image{where}", is_missing=True)


def _check_file(
    root: Path, found: str, directory: str, covered: Callable[[str], bool], account: Account | None, has_init: bool
) -> None:
    file = rootfs_paths.resolve(root, found)
    mode = file.lstat().st_mode
    if not stat.S_ISREG(mode):
        raise _bad(found, "is not a file")
    if not mode & 0o111:
        raise _bad(found, f"is not executable: its mode is {stat.S_IMODE(mode):04o}")
    if account is not None and not _may_execute(account, file.lstat()):
        # An access control list or a capability may allow it.
        problem = f"is not executable for the container's user: its mode is {stat.S_IMODE(mode):04o}"
        raise _bad(found, problem, is_certain=False)
    head = _read(root, found, _HEAD)
    if has_init and not head.startswith((b"#!", b"\x7fELF")):
        # The init process calls execvp(3), which passes such a file to the shell.
        return
    needed = _needed(found, head)
    path = posixpath.join(directory, needed)
    if needed and not covered(path) and not rootfs_paths.is_there(root, path):
        raise _bad(found, f"needs {needed!r}, which is not in the image")


def _check_env_interpreter(
    root: Path, script: str, directory: str, search: Sequence[str], covered: Callable[[str], bool]
) -> None:
    """Check that PATH has the interpreter of a script that begins like `#!/usr/bin/env bash`."""
    line = _ENV_LINE.match(_read(root, script, _HEAD))
    # Without PATH, env searches directories of its own choice.
    if line is None or not any(search):
        return
    env, interpreter = map(os.fsdecode, line.groups())
    places = _places(interpreter, directory, search)
    if covered(env) or any(covered(place) or rootfs_paths.is_there(root, place) for place in places):
        return
    # A wrapper script may look elsewhere, and BusyBox may run an applet that has no file.
    content = _read(root, env, _MAX_ENV_SIZE)
    if content.startswith(b"\x7fELF") and not _has_applet(content, line[2]):
        problem = f"needs {interpreter!r}, which is not in the image (PATH is {':'.join(search)})"
        raise _bad(script, problem, is_missing=True)


def _has_applet(binary: bytes, name: bytes) -> bool:
    """Whether the binary lists `name` together with `env`, as BusyBox does in its table of applets."""
    return any({b"env", name} <= set(table.split(b"\0")) for table in _NAME_TABLE.findall(binary))


def _read(root: Path, program: str, size: int) -> bytes:
    """Return the beginning of an executable file, and nothing for other paths: opening a FIFO would block."""
    file = rootfs_paths.resolve(root, program)
    if not _is_executable(file):
        return b""
    with file.open("rb") as content:
        return content.read(size)


def find(root: Path, program: str, directory: str, search: Sequence[str]) -> str | None:
    """Return the image's file that execvp(3) would run, or else the first one that it would skip."""
    existing = [place for place in _places(program, directory, search) if rootfs_paths.is_there(root, place)]
    return max(existing, key=lambda place: _is_executable(rootfs_paths.resolve(root, place)), default=None)


def _places(program: str, directory: str, search: Sequence[str]) -> list[str]:
    return [posixpath.join(directory, folder, program) for folder in ([""] if "/" in program else search)]


def _is_executable(file: Path) -> bool:
    mode = file.lstat().st_mode
    return stat.S_ISREG(mode) and bool(mode & 0o111)


def _may_execute(account: Account, file: os.stat_result) -> bool:
    if file.st_uid == account.uid:
        return bool(file.st_mode & stat.S_IXUSR)
    return bool(file.st_mode & (stat.S_IXGRP if file.st_gid in account.groups else stat.S_IXOTH))


def _bad(
    program: str, problem: str, *, is_missing: bool = False, is_certain: bool = True, code: str = ""
) -> BadProgram:
    text = f"the program to run, {program!r}, {problem}"
    is_unsplit = is_missing and " " in program.lstrip()
    message = Diagnostic(text, Reason.UNSPLIT_COMMAND, {"program": program}) if is_unsplit else Diagnostic(text, code)
    return BadProgram(message, problem, is_missing=is_missing, is_certain=is_certain)


def _needed(program: str, head: bytes) -> str:
    """The interpreter or loader that the program needs; empty for none. Raises BadProgram."""
    if head.startswith(b"#!"):
        # For the kernel, the carriage return of a Windows line ending is part of the name.
        words = re.findall(rb"[^ \t\0]+", head[2:].split(b"\n", 1)[0])
        if not words:
            raise _bad(program, "has an empty #! line", is_certain=False)
        return os.fsdecode(words[0])
    if head.startswith(b"\x7fELF") and len(head) >= 64:
        return _loader(program, head)
    if not _is_registered(program, head):
        # The kernel may have formats that the worker cannot list, but those are binary.
        raise _bad(program, "is neither a program nor a script with a #! line", is_certain=b"\0" not in head)
    return ""


def _loader(program: str, head: bytes) -> str:
    wide, order = head[4] == 2, "<" if head[5] == 1 else ">"
    machine = _MACHINES.get(struct.unpack_from(f"{order}H", head, 18)[0], "another architecture")
    here = platform.machine()
    if machine != here and machine not in _ALSO.get(here, ()):
        if _is_registered(program, head) or _is_emulated(head):
            # An emulator has its own rules for finding the loader.
            return ""
        raise _bad(program, f"is made for {machine}; this node is {here}", code=Reason.EXPLAINED)
    for kind, offset, size in _segments(head, wide, order):
        if kind == _INTERPRETER and offset + size <= len(head):
            return os.fsdecode(head[offset : offset + size].rstrip(b"\0"))
    return ""


def _segments(head: bytes, wide: bool, order: str) -> Iterator[tuple[int, int, int]]:
    """Kind, offset and size of each segment in an ELF header."""
    (table,) = struct.unpack_from(f"{order}Q", head, 32) if wide else struct.unpack_from(f"{order}I", head, 28)
    entry, count = struct.unpack_from(f"{order}HH", head, 54 if wide else 42)
    # Kind, (flags,) offset, two addresses, size in the file.
    layout = struct.Struct(f"{order}I4xQ16xQ" if wide else f"{order}II8xI")
    for index in range(count):
        at = table + index * entry
        if at + layout.size > len(head):
            return
        yield layout.unpack_from(head, at)


def _is_registered(program: str, head: bytes) -> bool:
    """Whether a format of binfmt_misc, such as an emulator's, matches this name and beginning. Raises OSError.

    The format of the entries is that of Documentation/admin-guide/binfmt-misc.rst.
    """
    entries = (
        entry for entry in path_checks.matching(_BINARY_FORMATS, "*") if entry.name not in ("register", "status")
    )
    return any(_matches_format(os.fsdecode(entry.read_bytes()), program, head) for entry in entries)


def _matches_format(entry: str, program: str, head: bytes) -> bool:
    fields = dict(line.partition(" ")[::2] for line in entry.splitlines())
    if "enabled" not in fields:
        return False
    if "extension" in fields:
        return program.endswith(fields["extension"])
    magic = bytes.fromhex(fields["magic"])
    mask = int(fields.get("mask", "ff" * len(magic)), 16)
    found = head[int(fields["offset"]) :][: len(magic)].ljust(len(magic), b"\0")
    return not (int.from_bytes(found) ^ int.from_bytes(magic)) & mask


def _is_emulated(head: bytes) -> bool:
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
