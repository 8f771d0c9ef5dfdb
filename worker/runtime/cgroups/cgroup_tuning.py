"""Sets the cgroup option `favordynmods`, so that moving a process between cgroups does not block other processes.

A write to `cgroup.procs` takes a machine-wide lock. It waits until no process is in a fork, an exec or an exit, and
blocks new ones meanwhile. The kernel grants the lock to waiting processes before they get CPU time. So when a container
with a small CPU share forks at its limit, dozens of its processes hold the lock. The next move waits for each of them,
and every fork and new thread on the machine waits for that move. Measured on two busy cores with 100 such processes: 10
s for one move, 2 s for a fork (docs/internals/containers.md).

Since Linux 6.18 the option makes that lock per process until the next boot, also in all v1 hierarchies. Before 6.18 it
only makes moves faster and forks slower, so flota does not set it.

The option belongs to the single cgroup v2 tree, even if that is not mounted. It can be set only from the initial cgroup
namespace.
"""

import re
from collections.abc import Set
from pathlib import Path

import structlog

from flota.base.c_library import checked, libc
from flota.base.files.descriptors import Closing

_SINCE = (6, 18)
_OPTION = "favordynmods"
# Generic mount options, which must be separated from the cgroup tree's own options before those are set again.
_GENERIC_OPTIONS = {"rw", "ro", "sync", "dirsync", "lazytime", "seclabel"}
# Inode number of the initial cgroup namespace (include/uapi/linux/nsfs.h and proc_ns.h).
_FIRST_CGROUP_NAMESPACE = 0xEFFFFFFB
# These numbers are the same on all architectures; glibc has wrappers only since 2.36.
_SYS_FSOPEN, _SYS_FSCONFIG = 430, 431
_FSOPEN_CLOEXEC = 1
_FSCONFIG_SET_FLAG, _FSCONFIG_CMD_CREATE = 0, 6

_log = structlog.get_logger("runtime")


def free(proc: Path = Path("/proc")) -> bool:
    """Set the option if the kernel supports it, and return whether it is set. If so, `Cgroups.warm_up` is unneeded."""
    try:
        options = options_of_tree(proc)
        if _OPTION not in options and can(proc):
            _set(options | {_OPTION})
            _log.info(
                f"enabled {_OPTION} on control groups until the next boot, so that fork does not wait for migrations"
            )
            return True
        return _OPTION in options
    except OSError as error:
        _log.warning(
            f"cannot enable {_OPTION} on control groups, containers that fork often may slow this machine down",
            reason=str(error),
        )
        return False


def _set(options: Set[str]) -> None:
    # This mounts nothing, but it replaces the hierarchy's mount options: any option not repeated here is cleared.
    with Closing(_call(_SYS_FSOPEN, b"cgroup2", _FSOPEN_CLOEXEC)) as descriptor:
        for option in sorted(options):
            _call(_SYS_FSCONFIG, descriptor, _FSCONFIG_SET_FLAG, option.encode(), None, 0)
        _call(_SYS_FSCONFIG, descriptor, _FSCONFIG_CMD_CREATE, None, None, 0)


def can(proc: Path = Path("/proc")) -> bool:
    """Whether the kernel is new enough and this process is in the initial cgroup namespace."""
    release = re.match(r"(\d+)\.(\d+)", (proc / "sys/kernel/osrelease").read_text())
    if release is None or tuple(map(int, release.groups())) < _SINCE:
        return False
    return (proc / "self/ns/cgroup").stat().st_ino == _FIRST_CGROUP_NAMESPACE


def options_of_tree(proc: Path = Path("/proc")) -> set[str]:
    """The options of the cgroup v2 tree, from this process's mounts or those of PID 1."""
    for process in ("self", "1"):
        for line in (proc / process / "mountinfo").read_text().splitlines():
            kind, _, options = line.partition(" - ")[2].split(" ", 2)
            if kind == "cgroup2":
                return {one for one in options.split(",") if one not in _GENERIC_OPTIONS and "=" not in one}
    return set()


def _call(number: int, *arguments: bytes | int | None) -> int:
    return checked(libc.syscall(number, *arguments), _OPTION)
