"""base/unused_memory.py; in a process of its own, whose heap no other test uses."""

import subprocess
import sys

FREED = """
import asyncio, ctypes, re
from pathlib import Path
from flota.base.unused_memory import give_back_memory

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
