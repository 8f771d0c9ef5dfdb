"""Memory settings of flota's own processes: no core dumps, and less unused heap.

Memory holds keys and secrets, which a core dump would leave on a disk.
"""

import ctypes
import gc
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

_PR_SET_DUMPABLE = 4
# mallopt(3), malloc.h
_M_TRIM_THRESHOLD, _M_ARENA_MAX = -1, -8
# What glibc's malloc does: threads share two arenas (with one for each a worker of 100 tasks needs 5 MiB more), and
# what is free at the end of the heap goes back to the kernel, also after large blocks were in use (an image that is
# unpacked would cost 5 MiB for good).
ARENAS, TRIM_THRESHOLD = 2, 128 << 10
# Sizes of chunks are multiples of this; bytes of the largest gap that is filled, and of all of them at most.
_CHUNK, _LARGEST_GAP, _MOST_FILLED = 16, 4096, 4 << 20
# Python's own allocator (Objects/obmalloc.c): the largest block, the size of a pool, which has blocks of one size, and
# where the first of them is.
_LARGEST_BLOCK, _POOL, _FIRST_BLOCK = 512, 16384, 48


def disable_core_dumps() -> None:
    """The kernel writes no core dump of this process, and lets only root look into it. Programs it starts are free."""
    ctypes.CDLL(None).prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)


def limit_heap() -> None:
    """Apply the malloc settings above to this process."""
    # Other C libraries have no such thing.
    with suppress(AttributeError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_ARENA_MAX, ARENAS)
        mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD)


def shorten_garbage_collection() -> None:
    """For a process with a million objects, whose event loop must not stand still for as long as one election takes.

    What was imported is never looked at again. New objects are, after 20,000 (20 ms) and after 100,000 (50 ms); all
    others only when there were 100 million: the store's messages have no cycles.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 5, 1000)


def fill_gaps() -> None:
    """Allocate what is free between other memory, for good: chunks on the heap, and blocks in Python's pools.

    A process that is forked now puts what it allocates behind everything that is there. In the gaps, a few bytes here
    and there, each would need its own copy of a page that it shares so far: 1 MiB a process, measured, for gaps of
    0.2 MiB on the heap, and 0.7 MiB for those in pools.
    """
    _fill_pools(ctypes.pythonapi.PyObject_Malloc)
    library = ctypes.CDLL(None)
    # Other C libraries fill their heap in another order.
    if hasattr(library, "mallopt"):
        _fill_heap(library.malloc)


def _fill_heap(malloc: Any) -> None:
    malloc.restype, malloc.argtypes = ctypes.c_void_p, [ctypes.c_size_t]
    end, left = malloc(_LARGEST_GAP), _MOST_FILLED
    for size in range(_LARGEST_GAP, 0, -_CHUNK):
        # What fits into no gap comes from the heap's end.
        while left > 0 and (chunk := malloc(size)) < end:
            left -= size
        end = chunk


def _fill_pools(malloc: Any) -> None:
    malloc.restype, malloc.argtypes = ctypes.c_void_p, [ctypes.c_size_t]
    left = _MOST_FILLED
    for size in range(_CHUNK, _LARGEST_BLOCK + 1, _CHUNK):
        last, block = 0, malloc(size)
        # A new pool, which there is only when all others are full, gives its first two blocks one after the other.
        while left > 0 and (last % _POOL != _FIRST_BLOCK or block != last + size):
            last, block, left = block, malloc(size), left - size


def set_command_line(words: Sequence[str]) -> None:
    """Replace the command line that `ps` and /proc show for this process."""
    # Where they are: proc(5), arg_start and arg_end of stat.
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start, end = int(fields[45]), int(fields[46])
    room = end - start
    line = "\0".join(words).encode()
    if len(line) >= room:
        # Without the program's folder.
        line = line[line.rfind(b"/", 0, len(words[0])) + 1 :]
    ctypes.memmove(start, line[: room - 1].ljust(room, b"\0"), room)
