"""Returns free pages of this process's heap to the kernel.

Without it a worker that has started 50 containers keeps 7 MiB of heap that it no longer uses.
"""

import asyncio
import ctypes
import mmap
from pathlib import Path

# The heap is trimmed once the process has grown by this many bytes, and as many are free.
_MAX_GROWTH = 2 << 20


class _Heap(ctypes.Structure):
    """mallinfo2(3); of its ten numbers only `free` is used, the free bytes of all arenas."""

    _fields_ = (("before", ctypes.c_size_t * 8), ("free", ctypes.c_size_t), ("after", ctypes.c_size_t))


async def give_back_memory(interval: float = 5.0) -> None:
    """Run until cancelled."""
    lowest = _anonymous_bytes()
    while True:
        await asyncio.sleep(interval)
        now = _anonymous_bytes()
        lowest = min(lowest, now)
        if now - lowest > _MAX_GROWTH and _free_on_heap() > _MAX_GROWTH:
            # By itself malloc returns only the pages at the heap's end.
            await asyncio.to_thread(ctypes.CDLL(None).malloc_trim, 0)
            lowest = _anonymous_bytes()


def _anonymous_bytes() -> int:
    """Resident memory that no file backs (proc(5), statm)."""
    _, resident, of_files, *_ = map(int, Path("/proc/self/statm").read_text().split())
    return (resident - of_files) * mmap.PAGESIZE


def _free_on_heap() -> int:
    library = ctypes.CDLL(None)
    # Other C libraries have no such thing.
    if not hasattr(library, "mallinfo2"):
        return 0
    library.mallinfo2.restype = _Heap
    free: int = library.mallinfo2().free
    return free
