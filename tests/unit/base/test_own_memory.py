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
