"""CPU time of a lab machine's daemons."""

import os
import resource
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from flota.lab import Lab, cgroups, layout

# Sums the threads' times in nanoseconds (proc(5), schedstat), because /proc/PID/stat has only 10 ms resolution.
_SCRIPT = """
import os, pathlib
threads = (t for t in pathlib.Path("/proc").glob("[0-9]*/task/*/schedstat") if t.parts[2] != str(os.getpid()))
print(sum(int(t.read_text().split()[0]) for t in threads) / 1e9)
"""
_CHILDREN = """
import contextlib, os, pathlib, sys
ticks = 0
for process in pathlib.Path("/proc").glob("[0-9]*"):
    with contextlib.suppress(OSError):
        if sys.argv[1].encode() in (process / "cmdline").read_bytes():
            ticks += sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[13:15]))
print(ticks / os.sysconf("SC_CLK_TCK"))
"""
_DAEMONS = {"flota.manager": "manager", "flota.worker": "workers", "flota.node": "daemons"}


def children_seconds(lab: Lab, machine: str, command: str = "") -> float:
    """Return the CPU seconds used by the exited children of a machine's processes with `command` in their arguments."""
    return float(lab.nodes[machine].exec(["python3", "-c", _CHILDREN, command]).stdout)


def commands_seconds() -> float:
    """Return the CPU seconds used by this process's exited children."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def compile_bytecode() -> None:
    """Compile flota as an installation does, so that no measured process has to."""
    subprocess.run([sys.executable, "-m", "flota.base.bytecode"], check=True)


def used_seconds(lab: Lab, machine: str) -> float:
    """Return the CPU seconds used by a lab machine's current processes. The machine must not run containers."""
    return float(lab.nodes[machine].exec(["python3", "-c", _SCRIPT]).stdout)


def lab_seconds(lab: Lab, machines: Iterable[str]) -> float:
    """Return the CPU seconds used by the machines' cgroups, including containers and exited processes."""
    groups = [layout.cgroup(lab.name, machine) for machine in machines]
    trees = cgroups.hierarchies()
    for tree in trees:
        if "cpuacct" in tree.options.split(","):
            return sum(int((tree.path / group / "cpuacct.usage").read_text()) for group in groups) / 1e9
    unified = next(tree.path for tree in trees if tree.unified)
    return sum(int((unified / group / "cpu.stat").read_text().split()[1]) for group in groups) / 1e6


def seconds_by_program(lab: Lab) -> dict[str, float]:
    """Return the CPU seconds used by each kind of daemon on all machines. "helpers" covers their child programs."""
    machines = {os.readlink(f"/proc/{node.pid}/ns/pid") for node in lab.nodes.values()}
    ticks: Counter[str] = Counter()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.readlink(process / "ns/pid") not in machines:
                continue
            module = (process / "cmdline").read_text().partition("\0-m\0")[2].partition("\0")[0]
            own, system, children, their_system = map(
                int, (process / "stat").read_text().rpartition(")")[2].split()[11:15]
            )
            ticks[_DAEMONS.get(module, "helpers")] += own + system
            ticks["helpers"] += children + their_system
    return {program: count / os.sysconf("SC_CLK_TCK") for program, count in ticks.items()}
