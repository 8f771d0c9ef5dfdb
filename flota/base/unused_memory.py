"""Gives the kernel memory that this process no longer uses: free pages of its heap, and code that only its start ran.

Without it a worker that has started 50 containers keeps 7 MiB of heap, and the three processes of an idle manager's
machine 20 MiB of the files that they have mapped.
"""

import asyncio
import ctypes
import mmap
import re
from pathlib import Path

# A process may grow by so many bytes, of its own and of files, before it looks for some to give back.
_MOST_GROWTH, _MOST_GROWTH_OF_FILES = 2 << 20, 4 << 20
# What the first line about each mapping begins with.
_MAPPING = re.compile(r"[0-9a-f]+-[0-9a-f]+ ")


class _Heap(ctypes.Structure):
    """mallinfo2(3); of its ten numbers only `free` is used, the free bytes of all arenas."""

    _fields_ = (("before", ctypes.c_size_t * 8), ("free", ctypes.c_size_t), ("after", ctypes.c_size_t))


async def give_back_memory(look: float = 5.0) -> None:
    """Run until cancelled."""
    # The first look at files finds all that the start has left.
    (own, _), files = _resident(), 0
    while True:
        await asyncio.sleep(look)
        own_now, files_now = _resident()
        own = min(own, own_now)
        if own_now - own > _MOST_GROWTH and _free_on_heap() > _MOST_GROWTH:
            # By itself malloc gives back only the pages at the heap's end.
            await asyncio.to_thread(ctypes.CDLL(None).malloc_trim, 0)
            own, _ = _resident()
        if files_now - files > _MOST_GROWTH_OF_FILES:
            there = await asyncio.to_thread(_code)
            await asyncio.sleep(look)
            await asyncio.to_thread(_unmap, there)
            # What is in use is mapped again by the next time.
            await asyncio.sleep(look)
            _, files = _resident()


def _resident() -> tuple[int, int]:
    """Bytes of this process in memory: its own, and those of files (proc(5), statm)."""
    _, resident, of_files, *_ = map(int, Path("/proc/self/statm").read_text().split())
    return (resident - of_files) * mmap.PAGESIZE, of_files * mmap.PAGESIZE


def _free_on_heap() -> int:
    library = ctypes.CDLL(None)
    # Other C libraries have no such thing.
    if not hasattr(library, "mallinfo2"):
        return 0
    library.mallinfo2.restype = _Heap
    free: int = library.mallinfo2().free
    return free


def _code() -> frozenset[str]:
    return unchanged_code(Path("/proc/self/smaps").read_text())


def _unmap(there: frozenset[str]) -> None:
    """Have the kernel map the pages of programs and libraries anew, when they are next used.

    They stay in its cache, where it may now drop them like those of any other file: mapped code it keeps longest.

    Only for those that were `there` some seconds ago: one that another thread is loading is changed meanwhile, and
    MADV_DONTNEED would undo that (madvise(2)). Once loaded, libraries stay: Python unloads none.
    """
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    for mapping in there & _code():
        start, end = (int(address, 16) for address in mapping.split(" ", 1)[0].split("-"))
        madvise(start, end - start, mmap.MADV_DONTNEED)


def unchanged_code(maps: str) -> frozenset[str]:
    """Of the mappings in /proc/PID/smaps (proc(5)) those of programs and libraries that are as in their files."""
    mapping, inode = "", ""
    # By their files: those that are as there, and the files that are executed.
    same: list[tuple[str, str]] = []
    executed: set[str] = set()
    for line in maps.splitlines():
        if _MAPPING.match(line):
            _, access, _, device, number, *_ = line.split(None, 5)
            mapping, inode = line if access in ("r-xp", "r--p") else "", f"{device} {number}"
            if access == "r-xp" and number != "0":
                executed.add(inode)
        elif mapping and line.startswith("Anonymous:") and line.split()[1] == "0":
            same.append((mapping, inode))
    return frozenset(mapping for mapping, inode in same if inode in executed)
