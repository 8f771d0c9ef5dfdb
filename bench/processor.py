"""Processor time of a machine's daemons."""

from flota.lab import Lab

# Threads' times in nanoseconds (proc(5), schedstat); /proc/PID/stat counts in hundredths of a second.
_SCRIPT = """
import os, pathlib
threads = (t for t in pathlib.Path("/proc").glob("[0-9]*/task/*/schedstat") if t.parts[2] != str(os.getpid()))
print(sum(int(t.read_text().split()[0]) for t in threads) / 1e9)
"""
_CHILDREN = """
import os, pathlib
stats = (file.read_text().rpartition(")")[2].split() for file in pathlib.Path("/proc").glob("[0-9]*/stat"))
print(sum(int(stat[13]) + int(stat[14]) for stat in stats) / os.sysconf("SC_CLK_TCK"))
"""


def children_seconds(lab: Lab, machine: str) -> float:
    """Seconds that children of those processes have used, which have ended."""
    return float(lab.nodes[machine].exec(["python3", "-c", _CHILDREN]).stdout)


def used_seconds(lab: Lab, machine: str) -> float:
    """Seconds that the processes which now run on a lab's machine have used so far. It must not run containers."""
    return float(lab.nodes[machine].exec(["python3", "-c", _SCRIPT]).stdout)
