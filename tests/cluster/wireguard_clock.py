"""Steps the wall clock of wireguard-go, whose handshakes carry the time of day.

Labs share the machine's clock. A time namespace has no wall clock of its own, and Go reads the clock without the C
library, so nothing can be preloaded. But `time.Now` adds a constant to the kernel's seconds, and on amd64 that constant
is the operand of one instruction. This module changes the operand. Monotonic time is unaffected, as when NTP steps.
"""

import shutil
import struct
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

from flota.lab.lab import LabNode

_PROGRAM = "wireguard-go"
# From 1885, where the seconds of Go's `time.Time` begin, to the Unix epoch.
_EPOCH_SECONDS = 2_682_288_000


def set_wireguard_clock(node: LabNode, seconds_ahead: int) -> None:
    """Set the clock of the node's wireguard-go processes, and of those that start before the node's next boot."""
    path, program, offset = _program()
    node.exec(["umount", "--lazy", path], check=False)
    if seconds_ahead:
        # The lab's nodes see /var/tmp, and the mount keeps the file.
        with tempfile.NamedTemporaryFile(dir="/var/tmp") as copy:
            copy.write(program[:offset] + _operand(seconds_ahead) + program[offset + 4 :])
            copy.file.close()
            Path(copy.name).chmod(0o755)
            node.exec(["mount", "--bind", copy.name, path])
    for process in Path(f"/proc/{node.pid}/root/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            if (process / "comm").read_text().strip() == _PROGRAM:
                set_process_clock(process, seconds_ahead)


def set_process_clock(process: Path, seconds_ahead: int) -> None:
    """Set the clock of one running wireguard-go, given its folder in /proc."""
    # The first mapping is the start of the program's file. A process that has exited has none.
    if start := (process / "maps").read_text().partition("-")[0]:
        with (process / "mem").open("r+b", buffering=0) as memory:
            memory.seek(int(start, 16) + _program()[2])
            memory.write(_operand(seconds_ahead))


def _operand(seconds_ahead: int) -> bytes:
    return struct.pack("<I", _EPOCH_SECONDS + seconds_ahead)


@cache
def _program() -> tuple[str, bytes, int]:
    """Return the path and the bytes of wireguard-go, and the operand's offset in them."""
    path = shutil.which(_PROGRAM) or _PROGRAM
    program = Path(path).read_bytes()
    if program.count(_operand(0)) != 1:
        raise RuntimeError(f"cannot step the clock of {path}: that needs a build for amd64, such as Debian's")
    return path, program, program.index(_operand(0))
