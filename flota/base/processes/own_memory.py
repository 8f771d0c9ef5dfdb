"""Memory settings of flota's own processes: no core dumps, and less unused heap.

Memory holds keys and secrets, which a core dump would leave on a disk.
"""

import ctypes
import gc
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

_libc = ctypes.CDLL(None)
_PR_SET_DUMPABLE = 4
# mallopt(3), malloc.h
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
# glibc malloc settings. All threads share _ARENAS arenas: an arena per thread costs a worker with 100 tasks 5 MiB more.
# A fixed _TRIM_THRESHOLD makes malloc return free memory at the end of the heap even after large blocks were used.
# Without it, unpacking an image would cost 5 MiB permanently.
_ARENAS, _TRIM_THRESHOLD = 2, 128 << 10
# glibc allocates each larger block with its own mmap, and the kernel must then provide and zero all its pages.
_MMAP_THRESHOLD = 128 << 10
# The thresholds that apply inside `reusing_large_blocks`. `_reusing` counts the threads and tasks inside that block.
_REUSING_MMAP_THRESHOLD, _REUSING_TRIM_THRESHOLD = 4 << 20, 32 << 20
_reusing = 0
_reusing_lock = threading.Lock()


def disable_core_dumps() -> None:
    """Disable core dumps of this process, and let only root inspect it. Programs that it starts are not affected."""
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)


def limit_heap() -> None:
    """Apply the malloc settings above to this process.

    Variables of the environment would also reach the programs that it starts. With a fixed threshold, a helper that
    copies data gets fresh pages from the kernel for each block.
    """
    # Only glibc has mallopt.
    with suppress(AttributeError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_ARENA_MAX, _ARENAS)
        mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD)


@contextmanager
def reusing_large_blocks() -> Iterator[None]:
    """Make malloc keep freed large blocks for reuse, process-wide, while data is moved in large chunks.

    unused_memory.py returns the blocks to the kernel afterwards.
    """
    _count_reusing(1)
    try:
        yield
    finally:
        _count_reusing(-1)


def _count_reusing(change: int) -> None:
    global _reusing
    with _reusing_lock, suppress(AttributeError):
        _reusing += change
        _libc.mallopt(_M_MMAP_THRESHOLD, _REUSING_MMAP_THRESHOLD if _reusing else _MMAP_THRESHOLD)
        _libc.mallopt(_M_TRIM_THRESHOLD, _REUSING_TRIM_THRESHOLD if _reusing else _TRIM_THRESHOLD)


@contextmanager
def lasting_objects() -> Iterator[None]:
    """Pause the garbage collector during imports, and then exclude all existing objects from it.

    Imports leave almost no garbage, and searching for it would take an eighth of their time.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def shorten_garbage_collection() -> None:
    """Tune the garbage collector so that a process with a million objects never pauses for an election timeout.

    Objects created by imports are never scanned again. New objects are scanned after 20,000 allocations (20 ms) and
    after 100,000 (50 ms). A full collection runs only after 100 million, because the store's messages have no cycles.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 5, 1000)


def set_command_line(words: Sequence[str]) -> None:
    """Replace the command line that `ps` and /proc show for this process."""
    # The arguments' memory range is arg_start to arg_end in /proc/self/stat (proc(5)).
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start, end = int(fields[45]), int(fields[46])
    room = end - start
    line = "\0".join(words).encode()
    if len(line) >= room:
        # Drop the program's directory to save space.
        line = line[line.rfind(b"/", 0, len(words[0])) + 1 :]
    ctypes.memmove(start, line[: room - 1].ljust(room, b"\0"), room)
