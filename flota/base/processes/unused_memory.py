"""Frees memory that a process no longer uses: reference cycles, and free heap pages.

Without trimming the heap, a worker that has started 50 containers keeps 7 MiB that it no longer uses.
"""

import asyncio
import ctypes
import gc
import mmap
import sys
import time
from pathlib import Path

from flota.base.timer_alignment import aligned

# Trim the heap once the process has grown by this many bytes and at least this many are free.
_MAX_GROWTH = 512 << 10
# Collect garbage once Python has allocated _MIN_NEW_BLOCKS more memory blocks. Do not collect above a total of
# _MAX_BLOCKS, because a collection would block the event loop for too long.
_MIN_NEW_BLOCKS, _MAX_BLOCKS = 2000, 1_000_000
# The maximum share of one CPU that collections may use.
_MAX_SHARE = 0.001


class _Heap(ctypes.Structure):
    """mallinfo2(3); of its ten numbers only `free` is used, the free bytes of all arenas."""

    _fields_ = (("before", ctypes.c_size_t * 8), ("free", ctypes.c_size_t), ("after", ctypes.c_size_t))


async def give_back_memory(interval: float = 5.0) -> None:
    """Periodically return free heap pages to the kernel. Runs until cancelled."""
    lowest = _anonymous_bytes()
    while True:
        await asyncio.sleep(aligned(interval))
        now = _anonymous_bytes()
        lowest = min(lowest, now)
        if now - lowest > _MAX_GROWTH and _free_on_heap() > _MAX_GROWTH:
            # Without malloc_trim, malloc releases only the pages at the end of the heap.
            await asyncio.to_thread(ctypes.CDLL(None).malloc_trim, 0)
            lowest = _anonymous_bytes()


async def collect_cycles(interval: float = 5.0) -> None:
    """Periodically collect reference cycles, in a process that uses `shorten_garbage_collection`. Runs until cancelled.

    Cancelled task groups and failed gRPC streams form cycles with their exceptions. These keep alive the state of
    former Raft terms, and connections that gRPC closes only when their calls are freed.
    """
    lowest = sys.getallocatedblocks()
    while True:
        await asyncio.sleep(aligned(interval))
        blocks = sys.getallocatedblocks()
        lowest = min(lowest, blocks)
        if lowest + _MIN_NEW_BLOCKS < blocks < _MAX_BLOCKS:
            began = time.thread_time()
            gc.collect()
            lowest = sys.getallocatedblocks()
            await asyncio.sleep((time.thread_time() - began) / _MAX_SHARE)


def _anonymous_bytes() -> int:
    """Resident memory that no file backs (proc(5), statm)."""
    _, resident, of_files, *_ = map(int, Path("/proc/self/statm").read_text().split())
    return (resident - of_files) * mmap.PAGESIZE


def _free_on_heap() -> int:
    library = ctypes.CDLL(None)
    # Only glibc has mallinfo2.
    if not hasattr(library, "mallinfo2"):
        return 0
    library.mallinfo2.restype = _Heap
    free: int = library.mallinfo2().free
    return free
