"""Core dumps are disabled for flota but not for its children. flota sets the command line that ps shows."""

import subprocess
import sys

PROGRAM = """
import ctypes, subprocess, sys
from flota.base.processes.own_memory import disable_core_dumps
show = "import ctypes; print(ctypes.CDLL(None).prctl(3), flush=True)"
exec(show)
disable_core_dumps()
exec(show)
subprocess.run([sys.executable, "-c", show], check=True)
"""


def test_core_dumps_are_disabled_for_the_process_but_not_its_children() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.split() == ["1", "0", "1"]


SHOW = """
import sys
from pathlib import Path
from flota.base.processes.own_memory import set_command_line

set_command_line([sys.executable, "-m", "flota.manager", *sys.argv[1:2]])
print(Path("/proc/self/cmdline").read_text().rstrip("\\0").split("\\0"))
"""


def shown(*arguments: str) -> str:
    done = subprocess.run([sys.executable, *arguments], input=SHOW, capture_output=True, text=True, check=True)
    return done.stdout.strip()


def test_set_command_line_replaces_the_original() -> None:
    assert shown("-", "", "x" * 30) == str([sys.executable, "-m", "flota.manager"])


def test_the_directory_is_omitted_when_the_command_line_does_not_fit() -> None:
    assert shown() == str(["python", "-m", "flota.manager"])


IMPORTS = """
import gc, weakref
from flota.base.processes.own_memory import lasting_objects

class Cycle:
    def __init__(self): self.itself = self

collections = gc.get_stats()
with lasting_objects():
    import asyncio
    assert gc.get_stats() == collections
later = weakref.ref(Cycle())
many = [[] for _ in range(100_000)]
assert later() is None
"""


def test_the_collector_pauses_during_imports_and_collects_later_garbage() -> None:
    subprocess.run([sys.executable, "-c", IMPORTS], timeout=60, check=True)
