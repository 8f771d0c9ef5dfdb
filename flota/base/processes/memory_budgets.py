"""The memory budgets of the programs that flota starts, and how a program enters its budget's control group.

The worker creates the cgroups and sets their limits (worker/runtime/cgroups/helper_groups.py). A child joins its
cgroup itself, before exec, so that all its memory and children are counted. Joining can block for seconds in the
kernel, so the parent's event loop must not do it.
"""

import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from flota.base.files import path_checks, small_files

_CGROUPS = Path("/sys/fs/cgroup")
# Errors are ignored, so a program starts even if its cgroup is missing. The worker reports missing cgroups.
_ENTER = '{ echo "$1" >/proc/self/oom_score_adj; echo 0 >"$0"; echo 0 >"$2"; } 2>/dev/null; shift 2; exec "$@"'
_MAX_SCORE, _ABOVE_DAEMON = 1000, 100
# cgroup v1 shows the absence of a limit as a huge number.
_UNLIMITED = 1 << 60


@dataclass(frozen=True)
class Budget:
    """A group of programs that may use 1/`divisor` of the node's memory together, but at least `least` bytes."""

    group: str
    title: str
    divisor: int
    least: int
    oom_score: int

    def limit(self) -> int:
        """The limit on this node in bytes. An administrator may have raised it in the control group."""
        total, present = total_memory(), 0
        for name in ("memory.max", "memory.limit_in_bytes") if _directory else ():
            with suppress(OSError, ValueError):
                present = int(small_files.read(f"{_directory}/{self.group}/{name}"))
        return max(self.least, total // self.divisor >> 20 << 20, min(present, total) if present < _UNLIMITED else 0)

    def explain_kill(self, program: str) -> str:
        """The message for a program of this group that has ended with SIGKILL."""
        where = f": the limit is {self.limit() >> 20}MiB in {_directory / self.group}" if _directory else ""
        return f"{program} was killed, probably for lack of memory{where}"


# The proxy's budget includes its socket buffers, which may take up to a tenth of the node's memory (tcp_mem).
PROXY = Budget("proxy", "the reverse proxy", 4, 128 << 20, 0)
TUNNELS = Budget("tunnels", "wireguard-go", 4, 256 << 20, 0)
# restic, git, volume transfers and others whose work can be repeated.
PROGRAMS = Budget("programs", "a helper program", 3, 256 << 20, _MAX_SCORE)
ALL = (PROXY, TUNNELS, PROGRAMS)

_directory: Path | None = None


def total_memory() -> int:
    """The machine's memory in bytes."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def directory(cgroup_parent: str) -> Path:
    """Return the parent cgroup of all budgets.

    It is a sibling of the containers' cgroup, so it survives when the daemon's systemd unit stops.
    """
    hierarchy = _CGROUPS if path_checks.exists(_CGROUPS / "cgroup.controllers") else _CGROUPS / "memory"
    return hierarchy / f"{cgroup_parent.strip('/')}-helpers"


def proxy_cpu_group(helpers: Path) -> Path | None:
    """The group that keeps the reverse proxy from competing with the daemon's threads for CPU time, on cgroup v1.

    `helpers` is the result of `directory`. Returns None on cgroup v2, where `helpers` already isolates CPU time.
    """
    memory, cpu = _CGROUPS / "memory", _CGROUPS / "cpu"
    return cpu / helpers.relative_to(memory) if helpers.is_relative_to(memory) and path_checks.exists(cpu) else None


def enable(cgroup_parent: str) -> None:
    """Apply the budgets to the programs that this process starts from now on."""
    global _directory
    _directory = directory(cgroup_parent) if cgroup_parent else None


def within(budget: Budget | None, command: Sequence[str], env: Mapping[str, str] | None = None) -> Sequence[str]:
    """Return a command line that runs `command` within the budget, under the same process id."""
    # A missing program is not wrapped, so that starting it raises OSError.
    if not budget or not _directory or not shutil.which(command[0], path=os.pathsep.join(os.get_exec_path(env))):
        return command
    members = _directory / budget.group / "cgroup.procs"
    cpu = proxy_cpu_group(_directory) if budget is PROXY else None
    cpu_members = f"{cpu}/cgroup.procs" if cpu else os.devnull
    return ["/bin/sh", "-c", _ENTER, str(members), _above_own(budget.oom_score), cpu_members, *command]


def set_oom_score(pid: int, score: int) -> None:
    """Set a process's `oom_score_adj`, unless it has exited. The score is kept above the calling process's score."""
    with suppress(OSError):
        small_files.write(f"/proc/{pid}/oom_score_adj", _above_own(score).encode())


def _above_own(score: int) -> str:
    return str(min(_MAX_SCORE, max(score, int(small_files.read("/proc/self/oom_score_adj")) + _ABOVE_DAEMON)))
