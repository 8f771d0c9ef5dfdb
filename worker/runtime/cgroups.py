"""Control groups: one per container below the node's parent group, and one for all container monitors.

crun creates and configures a container's group. This module does the rest: list its processes, and remove it.
On cgroup v1 a group is a directory in every hierarchy. For memory, see memory_groups.py.

In the hierarchy that controls memory, the monitors' group is beside the parent group, not below it: a monitor that is
killed at the containers' common limit would take its container's log and exit code with it.

On v2 a controller works in a group only if every group above delegates it. At the top, systemd may disable controllers
that none of its units needs any longer, but not while a lower group delegates them in turn. So the parent group
delegates all its controllers from the start.

Moving a process into a group takes a lock that, if unused for a while, waits for an RCU grace period: 5 to 20 ms. Every
container's process is moved once, so `warm_up` takes the lock beforehand.
"""

import os
import signal
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from flota.worker.runtime.machine import CGROUPS, Machine

_MONITORS = "monitors"
_NEEDED = frozenset({"cpu", "memory", "pids"})
# The v1 hierarchies in which monitors leave the daemon's groups. systemd: it kills a service's processes through this
# hierarchy. memory, pids: the daemon's limits must not apply to monitors, which outlive it. cpu: monitors of containers
# that flood their logs would use up the daemon's CPU time.
_MONITOR_HIERARCHIES = ("systemd", "memory", "pids", "cpu")
# The combined weight of all containers. Other top-level groups, including the daemon's, have 100 (v2) or 1024 (v1), so
# a node whose containers saturate the CPUs still responds to its managers.
_WEIGHING_HIERARCHIES = ("cpu", "blkio")
_WEIGHTS = {"cpu.weight": "50", "io.weight": "default 50", "cpu.shares": "512", "blkio.bfq.weight": "50"}


class Cgroups:
    """The groups below `machine.cgroup_parent`. All methods are quick, but may wait for the kernel's cgroup lock."""

    def __init__(self, machine: Machine, root: Path = CGROUPS) -> None:
        self._unified = machine.unified_cgroups
        self._parent = machine.cgroup_parent.strip("/")
        self._hierarchies = [root] if self._unified else _v1_hierarchies(root)
        memory = root if self._unified else root / "memory"
        self._memory = memory / self._parent
        self._unlimited_monitors = memory / f"{self._parent}-{_MONITORS}"
        self._monitors = [
            self._unlimited_monitors if group == memory else group / self._parent / _MONITORS
            for group in self._hierarchies
            if self._unified or _controls(group, _MONITOR_HIERARCHIES)
        ]
        self._own = own_group(self._hierarchies[0], self._unified)

    def prepare(self) -> None:
        """Create the parent group and the monitors' group. A new parent group also gets its weight."""
        for hierarchy in self._hierarchies:
            group = hierarchy / self._parent
            weighs = self._unified or _controls(hierarchy, _WEIGHING_HIERARCHIES)
            # An existing group may have an operator's settings: keep them.
            new = not group.exists()
            if new and (weighs or group == self._memory):
                group.mkdir(parents=True)
            if self._unified:
                for above in [*reversed(group.relative_to(hierarchy).parents), group.relative_to(hierarchy)]:
                    _enable_controllers(hierarchy / above)
            if new and weighs:
                _set_weight(group)
        for group in self._monitors:
            group.mkdir(parents=True, exist_ok=True)
        if self._unified:
            _set_weight(self._unlimited_monitors)
        self._move_earlier_monitors()

    def missing_controllers(self) -> list[str]:
        """The controllers that limits need, and that containers' groups cannot have."""
        if self._unified:
            return sorted(_NEEDED.difference(_text(self._memory / "cgroup.subtree_control").split()))
        return sorted(name for name in _NEEDED if not any(_controls(one, [name]) for one in self._hierarchies))

    def _move_earlier_monitors(self) -> None:
        """Move monitors out of the parent group, where releases before 0.3.0 kept them."""
        earlier = self._memory / _MONITORS
        for pid in _text(earlier / "cgroup.procs").split():
            with suppress(ProcessLookupError):
                _write(self._unlimited_monitors / "cgroup.procs", pid)
        with suppress(OSError):
            earlier.rmdir()

    def place_monitor(self, pid: int) -> None:
        """Move a monitor out of the daemon's groups, so that it survives when those are killed."""
        for group in self._monitors:
            try:
                _write(f"{group}/cgroup.procs", str(pid))
            except FileNotFoundError:
                # An earlier worker may have removed the empty group when it stopped.
                group.mkdir(parents=True, exist_ok=True)
                _write(group / "cgroup.procs", str(pid))

    def warm_up(self) -> None:
        """Warm up the cgroup lock with a no-op move, so that moves in the next 10 ms or so do not wait."""
        with suppress(OSError):
            _write(self._own / "cgroup.procs", str(os.getpid()))

    def members(self, container_id: str) -> set[int]:
        """The processes of a container, including those in nested groups."""
        found: set[int] = set()
        for top in self._groups(container_id):
            for directory, _, _ in os.walk(top):
                with suppress(OSError):
                    found |= set(map(int, Path(directory, "cgroup.procs").read_text().split()))
        return found

    def is_frozen(self, container_id: str) -> bool:
        """Whether the container's processes are frozen or being frozen."""
        if self._unified:
            return _text(self._memory / container_id / "cgroup.freeze") == "1"
        return _text(CGROUPS / "freezer" / self._parent / container_id / "freezer.state") in ("FROZEN", "FREEZING")

    def freezer_group(self, container_id: str) -> str:
        """The directory of the group through which the container is frozen."""
        return f"{self._memory if self._unified else CGROUPS / 'freezer' / self._parent}/{container_id}"

    def is_all_frozen(self, container_id: str) -> bool:
        """Whether all of the container's processes are frozen. Only v2 is checked, because v1 freezes synchronously."""
        events = self._memory / container_id / "cgroup.events"
        return not self._unified or not events.exists() or "frozen 1" in _text(events).splitlines()

    def allow_processes(self, container_id: str) -> None:
        """Remove the container's PID limit. Raises OSError."""
        group = self._memory if self._unified else CGROUPS / "pids" / self._parent
        _write(group / container_id / "pids.max", "max")

    def kill(self, container_id: str) -> None:
        """Send SIGKILL to every process of a container."""
        if self._unified:
            try:
                _write(self._memory / container_id / "cgroup.kill", "1")
                return
            except FileNotFoundError:
                # The kernel is older than 5.14, or the group does not exist.
                pass
        for pid in self.members(container_id):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def remove(self, container_id: str) -> bool:
        """Remove the container's group; False while a process is still in it."""
        removed = [_remove(group) for group in self._groups(container_id)]
        return all(removed)

    def close(self) -> None:
        """Remove the monitors' and the parent group if they are empty."""
        for group in [*self._monitors, *(hierarchy / self._parent for hierarchy in self._hierarchies)]:
            with suppress(OSError):
                group.rmdir()

    def _groups(self, container_id: str) -> list[str]:
        return [f"{hierarchy}/{self._parent}/{container_id}" for hierarchy in self._hierarchies]


def own_group(hierarchy: Path, unified: bool) -> Path:
    """This process's group in one hierarchy."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, group = line.split(":", 2)
        names = controllers.removeprefix("name=").split(",")
        if (unified and not controllers) or hierarchy.name in names or hierarchy.name == controllers:
            return hierarchy / group.lstrip("/")
    return hierarchy


def _controls(hierarchy: Path, controllers: Iterable[str]) -> bool:
    """Whether a v1 hierarchy has one of these controllers; several may share it, as in `cpu,cpuacct`."""
    return not set(controllers).isdisjoint(hierarchy.name.split(","))


def _enable_controllers(group: Path) -> None:
    """Delegate all controllers of a group to its child groups, as far as the kernel allows (v2)."""
    enabled = _text(group / "cgroup.subtree_control").split()
    for controller in (one for one in _text(group / "cgroup.controllers").split() if one not in enabled):
        # Write each controller separately, because the kernel rejects a whole list if one entry fails.
        with suppress(OSError):
            _write(group / "cgroup.subtree_control", f"+{controller}")


def _set_weight(group: Path) -> None:
    for file, weight in _WEIGHTS.items():
        # Which of these files exist depends on the kernel.
        with suppress(OSError):
            _write(group / file, weight)


def _v1_hierarchies(root: Path) -> list[Path]:
    # Controllers that share a hierarchy (cpu, cpuacct) are symlinks to it.
    return sorted(Path(entry.path) for entry in os.scandir(root) if entry.is_dir(follow_symlinks=False))


def _text(file: Path) -> str:
    """A file's content; empty if it does not exist."""
    try:
        return file.read_text().strip()
    except OSError:
        return ""


def _write(file: Path | str, text: str) -> None:
    descriptor = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(descriptor, text.encode())
    finally:
        os.close(descriptor)


def _remove(group: str) -> bool:
    try:
        os.rmdir(group)
        return True
    except FileNotFoundError:
        return True
    except OSError:
        pass
    # The container may have created nested groups. Also, if no hierarchy is mounted (after cgroup2 was unmounted), crun
    # leaves regular directories with a regular file in them. The unlink fails harmlessly in a real cgroup.
    for directory, _, _ in os.walk(group, topdown=False):
        with suppress(OSError):
            os.unlink(Path(directory, "cgroup.procs"))
        with suppress(OSError):
            os.rmdir(directory)
    return not os.path.exists(group)
