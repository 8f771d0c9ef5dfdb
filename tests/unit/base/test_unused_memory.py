"""base/unused_memory.py; in processes of their own, for what other tests use would be mapped again at once."""

import subprocess
import sys

from flota.base.unused_memory import unchanged_code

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
CODE = """
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    import flota.worker.__main__
    cipher, before = AESGCM(bytes(16)), resident("RssFile")
    packed = cipher.encrypt(bytes(12), b"text", None)
    while resident("RssFile") > before * 0.6:
        await asyncio.sleep(0.01)
    assert cipher.decrypt(bytes(12), packed, None) == b"text"
"""


def _run(then: str) -> None:
    subprocess.run([sys.executable, "-c", FREED % then], timeout=60, check=True)


def test_free_memory_between_other_is_given_back() -> None:
    _run(HEAP)


def test_code_that_was_used_once_is_unmapped_and_runs_again() -> None:
    _run(CODE)


def test_only_code_is_unmapped_and_only_what_nobody_changed() -> None:
    maps = {
        "1000-2000 r--p 00000000 08:01 7    /lib/a.so": 0,
        "2000-5000 r-xp 00001000 08:01 7    /lib/a.so": 0,
        "5000-6000 r--p 00004000 08:01 7    /lib/a.so": 4,  # relocated
        "6000-7000 rw-p 00005000 08:01 7    /lib/a.so": 0,
        "7000-8000 r--p 00000000 08:01 8    /data": 0,
        "8000-9000 r--s 00000000 08:01 7    /lib/a.so": 0,
        "9000-a000 r-xp 00000000 00:00 0    [vdso]": 0,
    }
    text = "".join(f"{mapping}\nRss:  4 kB\nAnonymous:  {size} kB\n" for mapping, size in maps.items())
    assert unchanged_code(text) == set(list(maps)[:2])
