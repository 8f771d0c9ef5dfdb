"""A crash of ours leaves nothing of our memory on a disk; one of a container's program may. And what ps says of us."""

import subprocess
import sys

PROGRAM = """
import ctypes, subprocess, sys
from flota.base.own_memory import disable_core_dumps
show = "import ctypes; print(ctypes.CDLL(None).prctl(3), flush=True)"
exec(show)
disable_core_dumps()
exec(show)
subprocess.run([sys.executable, "-c", show], check=True)
"""


def test_the_kernel_dumps_programs_that_we_start_but_not_us() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.split() == ["1", "0", "1"]


SHOW = """
import sys
from pathlib import Path
from flota.base.own_memory import set_command_line

set_command_line([sys.executable, "-m", "flota.manager", *sys.argv[1:2]])
print(Path("/proc/self/cmdline").read_text().rstrip("\\0").split("\\0"))
"""


def shown(*arguments: str) -> str:
    done = subprocess.run([sys.executable, *arguments], input=SHOW, capture_output=True, text=True, check=True)
    return done.stdout.strip()


def test_a_command_line_stands_in_place_of_the_former_one() -> None:
    assert shown("-", "", "x" * 30) == str([sys.executable, "-m", "flota.manager"])


def test_where_there_is_little_room_the_folder_is_left_out() -> None:
    assert shown() == str(["python", "-m", "flota.manager"])


GAPS = """
import ctypes
from flota.base.own_memory import fill_gaps

library = ctypes.CDLL(None)
library.malloc.restype = ctypes.c_void_p
library.free.argtypes = [ctypes.c_void_p]
chunks = [library.malloc(600) for _ in range(2000)]
for chunk in chunks[::2]:
    library.free(chunk)
fill_gaps()
print(sum(library.malloc(size) < max(chunks) for size in range(16, 616, 6)))
"""


def test_after_the_gaps_are_filled_allocations_are_behind_all_others() -> None:
    done = subprocess.run([sys.executable, "-c", GAPS], capture_output=True, text=True, timeout=60, check=True)
    assert int(done.stdout) == 0


POOLS = """
import ctypes
from flota.base.own_memory import fill_gaps

allocate = ctypes.pythonapi.PyObject_Malloc
allocate.restype = ctypes.c_void_p
release = ctypes.pythonapi.PyObject_Free
release.argtypes = [ctypes.c_void_p]
sizes = range(16, 513, 16)
pages = set()
for size in sizes:
    blocks = [allocate(size) for _ in range(300)]
    pages |= {block // 4096 for block in blocks}
    for block in blocks[::2]:
        release(block)
fill_gaps()
print(sum(allocate(size) // 4096 in pages for size in sizes for _ in range(9)))
"""


def test_after_the_gaps_are_filled_small_objects_are_on_pages_of_their_own() -> None:
    done = subprocess.run([sys.executable, "-c", POOLS], capture_output=True, text=True, timeout=60, check=True)
    assert int(done.stdout) == 0
