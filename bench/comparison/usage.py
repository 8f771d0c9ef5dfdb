"""The memory and the wake-ups of a lab machine, measured in the same way for every system.

Everything is read from the host's /proc, because a command on the machine would add to its processor time.
"""

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from bench.memory import together_mib
from flota.lab import LabNode

# The processes that exist once for each container: flota's, Docker's and Nomad's.
_CONTAINER_HELPER = re.compile(r"\S*(conmon|containerd-shim\S*|nomad (logmon|docker_logger))( |$)")
_CONTEXT_SWITCHES = re.compile(r"voluntary_ctxt_switches:\s*(\d+)")


class Process(NamedTuple):
    directory: Path
    command: str


def processes(node: LabNode) -> list[Process]:
    """Return a machine's processes, except the lab's init process and the programs in containers."""
    init = Path(f"/proc/{node.pid}")
    namespace = os.readlink(init / "ns/pid")
    found = []
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if directory != init and os.readlink(directory / "ns/pid") == namespace:
                found.append(Process(directory, (directory / "cmdline").read_text().replace("\0", " ")))
    return found


def daemons(node: LabNode) -> list[Process]:
    """Return a machine's processes without the helpers of each container."""
    return [process for process in processes(node) if not _CONTAINER_HELPER.match(process.command)]


def memory_mib(measured: Iterable[Process]) -> float:
    """Return the resident memory of processes. Shared pages count once."""
    maps = []
    for directory, _ in measured:
        # The process may have ended.
        with suppress(OSError):
            if rollup := (directory / "smaps_rollup").read_text():
                maps.append(((directory / "smaps").read_text(), rollup))
    return together_mib(maps)


def context_switches(node: LabNode) -> dict[str, int]:
    """Return the voluntary and involuntary context switches of each thread of a machine so far, by thread ID."""
    counts = {}
    for directory, _ in processes(node):
        with suppress(OSError):
            for thread in list((directory / "task").iterdir()):
                with suppress(OSError):
                    counts[thread.name] = sum(map(int, _CONTEXT_SWITCHES.findall((thread / "status").read_text())))
    return counts
