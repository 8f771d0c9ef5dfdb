"""Releasing unused memory. Each test runs in a separate process, so that no other test uses its heap."""

import subprocess
import sys

import pytest

FREED = """
import asyncio, ctypes, re
from pathlib import Path
from flota.base.processes.unused_memory import give_back_memory

def resident(kind: str) -> int:
    return int(re.search(kind + r":\\s+(\\d+)", Path("/proc/self/status").read_text())[1]) // 1024

async def main() -> None:
    task = asyncio.create_task(give_back_memory(0.01))
    await asyncio.sleep(0)
%s
    task.cancel()

asyncio.run(asyncio.wait_for(main(), 50))
"""
HEAP = """
    chunks = [bytearray(10_000) for _ in range(4000)]
    last, before = bytearray(10_000), resident("RssAnon")
    del chunks
    while resident("RssAnon") > before - 30:
        await asyncio.sleep(0.01)
"""


def test_free_pages_in_the_middle_of_the_heap_are_returned() -> None:
    subprocess.run([sys.executable, "-c", FREED % HEAP], timeout=60, check=True)


CYCLES = """
import asyncio, sys, weakref
from flota.base.processes import unused_memory
from flota.base.processes.own_memory import shorten_garbage_collection

class Term:
    pass

async def main() -> None:
    shorten_garbage_collection()
    unused_memory._MAX_BLOCKS = sys.getallocatedblocks() + int(sys.argv[1])
    task = asyncio.create_task(unused_memory.collect_cycles(0))
    await asyncio.sleep(0)
    term = Term()
    term.itself, term.tasks = term, [[] for _ in range(5000)]
    alive = weakref.ref(term)
    del term
    for _ in range(10):
        await asyncio.sleep(0)
    print("kept" if alive() else "freed")
    task.cancel()

asyncio.run(main())
"""


@pytest.mark.parametrize(("room", "fate"), [(100_000, "freed"), (3000, "kept")])
def test_cycles_are_collected_unless_that_would_take_too_long(room: int, fate: str) -> None:
    assert subprocess.check_output([sys.executable, "-c", CYCLES, str(room)], text=True, timeout=60).strip() == fate
