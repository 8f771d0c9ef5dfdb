"""Detects the features of the machine that containers depend on.

Changes nothing on the machine.
"""

import os
import resource
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from flota.base.files import path_checks
from flota.specs.limits import ULIMITS
from flota.v1.types_pb2 import ResourceRequirements
from flota.worker.runtime.configuration import limits
from flota.worker.runtime.security import capabilities

CGROUPS = Path("/sys/fs/cgroup")
_SECCOMP = Path("/proc/sys/kernel/seccomp")
_APPARMOR = Path("/sys/module/apparmor/parameters/enabled")
_SYSTEM = Path("/sys/devices/system")
_CONTROLLERS = frozenset({"cpu", "cpuset", "io", "memory", "pids"})
_SYS_RESOURCE = "CAP_SYS_RESOURCE"
# The inode number of the initial PID namespace (include/linux/proc_ns.h).
_FIRST_PID_NAMESPACE = 0xEFFFFFFC


class RuntimeUnavailable(Exception):
    """This machine cannot run containers in its current setup. The message is for users."""


@dataclass(frozen=True)
class Machine:
    """The features of this machine. `ceilings` caps ulimits if this process may not raise its own hard limits."""

    cgroup_parent: str
    # True for pure cgroup v2. Otherwise each v1 hierarchy has its own directory.
    unified_cgroups: bool
    swap_accounting: bool
    # Path of the minimal init program; empty if none is installed.
    init: str
    capabilities: frozenset[str]
    ceilings: Mapping[str, int]
    # Whether the kernel filters system calls.
    seccomp: bool
    # Whether the kernel supports AppArmor, and flota's profile (apparmor.py) is loaded.
    apparmor: bool = False
    apparmor_profile: bool = False
    # The online CPUs and memory nodes, in the kernel's list format.
    cpus: str = "0"
    memory_nodes: str = "0"
    # Without CAP_SYS_RESOURCE, this process may be unable to set an oom_score_adj below its own.
    lowest_oom_score: int = 0
    missing_controllers: frozenset[str] = frozenset()
    # Path of the containers' monitor.
    conmon: str = ""

    @property
    def ability(self) -> limits.Ability:
        """The resource limits that are supported here."""
        return limits.Ability(
            self.swap_accounting, not self.unified_cgroups, self.cpus, self.memory_nodes, self.missing_controllers
        )


def inspect(cgroup_parent: str, init: str) -> Machine:
    """Detect the features. Raises RuntimeUnavailable when there are no control groups for containers."""
    kinds = _cgroup_mounts()
    unified = kinds.get(CGROUPS) == "cgroup2"
    if not unified and "cgroup" not in kinds.values():
        raise RuntimeUnavailable(f"no control groups are mounted at {CGROUPS}")
    available = _capabilities()
    return Machine(
        cgroup_parent=cgroup_parent,
        unified_cgroups=unified,
        swap_accounting=_swap_accounting(unified),
        init=init if os.access(init, os.X_OK) else "",
        capabilities=available,
        ceilings={} if _SYS_RESOURCE in available else _hard_limits(),
        seccomp=path_checks.exists(_SECCOMP),
        apparmor=path_checks.exists(_APPARMOR) and _APPARMOR.read_text().startswith("Y"),
        cpus=_online("cpu"),
        memory_nodes=_online("node"),
        missing_controllers=missing_controllers(),
        lowest_oom_score=0 if _SYS_RESOURCE in available else int(Path("/proc/self/oom_score_adj").read_text()),
    )


def refreshed(machine: Machine, init: str) -> Machine:
    """Detect again the features that can change while the machine runs."""
    return replace(
        machine, init=init, missing_controllers=missing_controllers(), cpus=_online("cpu"), memory_nodes=_online("node")
    )


def is_system_service() -> bool:
    """Whether this process runs in the host's flota.service. False for a node inside a test lab or a container."""
    is_on_host = os.stat("/proc/self/ns/pid").st_ino == _FIRST_PID_NAMESPACE
    return is_on_host and "/flota.service" in Path("/proc/self/cgroup").read_text()


def missing_controllers(root: Path = CGROUPS) -> frozenset[str]:
    """The cgroup controllers for limits that the kernel lacks, by their names in version 2."""
    listed = root / "cgroup.controllers"
    names = listed.read_text().split() if path_checks.exists(listed) else ",".join(os.listdir(root)).split(",")
    return _CONTROLLERS.difference("io" if name == "blkio" else name for name in names)


def enforceable(wanted: ResourceRequirements, root: Path = CGROUPS) -> ResourceRequirements:
    """Drop the limits whose cgroup controller the kernel lacks, because they would prevent a container's start."""
    missing = missing_controllers(root)
    kept = ResourceRequirements(pids_limit=0 if "pids" in missing else wanted.pids_limit)
    kept.limits.memory_bytes = 0 if "memory" in missing else wanted.limits.memory_bytes
    kept.limits.nano_cpus = 0 if "cpu" in missing else wanted.limits.nano_cpus
    return kept


def _online(kind: str) -> str:
    online_file = _SYSTEM / kind / "online"
    return online_file.read_text().strip() if path_checks.exists(online_file) else "0"


def hybrid_cgroups() -> bool:
    """Whether cgroup2 is mounted beside v1 hierarchies, which crun does not support."""
    kinds = _cgroup_mounts()
    return "cgroup" in kinds.values() and kinds.get(CGROUPS / "unified") == "cgroup2"


def _cgroup_mounts() -> dict[Path, str]:
    """Mount point → file system type, for mounts at and directly below /sys/fs/cgroup."""
    found: dict[Path, str] = {}
    with open("/proc/self/mountinfo") as file:
        for line in file:
            fields = line.split(" ")
            kind = fields[fields.index("-", 6) + 1]
            target = Path(fields[4])
            if kind in ("cgroup", "cgroup2") and CGROUPS in (target, target.parent):
                found[target] = kind
    return found


def with_swap_known(machine: Machine, root: Path = CGROUPS) -> Machine:
    """Detect swap accounting again, after Cgroups.prepare has created the parent group.

    On v2 only non-root groups have memory.swap.max. A machine without systemd may have no such group earlier, so swap
    limits would wrongly be omitted.
    """
    if not machine.unified_cgroups:
        return machine
    group = root / machine.cgroup_parent.strip("/")
    return replace(machine, swap_accounting=machine.swap_accounting or path_checks.exists(group / "memory.swap.max"))


def _swap_accounting(unified: bool) -> bool:
    if unified:
        # The root group has no limit files; look at any other group.
        return bool(path_checks.matching(CGROUPS, "*/memory.swap.max"))
    return path_checks.exists(CGROUPS / "memory/memory.memsw.limit_in_bytes")


def _capabilities() -> frozenset[str]:
    """The capabilities that this process can grant to containers."""
    masks = {}
    for line in Path("/proc/self/status").read_text().splitlines():
        name, _, value = line.partition(":")
        if name in ("CapPrm", "CapBnd"):
            masks[name] = int(value, 16)
    return capabilities.from_mask(masks["CapPrm"] & masks["CapBnd"])


def _hard_limits() -> dict[str, int]:
    hard = {name: resource.getrlimit(getattr(resource, f"RLIMIT_{name.upper()}"))[1] for name in _resources()}
    return {name: limit for name, limit in hard.items() if limit != resource.RLIM_INFINITY}


def _resources() -> list[str]:
    return sorted(name for name in ULIMITS if hasattr(resource, f"RLIMIT_{name.upper()}"))
