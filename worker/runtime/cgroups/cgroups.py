"""Control groups: one per stack and one per container below the node's parent group, and those of the monitors.

    PARENT/stack-NAME/ID               a task's container
    PARENT/ID                          any other container (stack_shares.py)
    PARENT-stack-monitors/stack-NAME   the monitors of a stack's containers; on v1 only in the CPU hierarchy
    PARENT-monitors                    other monitors, and watchdogs

crun creates the groups down to a container's, and configures that one. This module does the rest: it sets the stacks'
weights, lists a container's processes, and removes the groups.
On cgroup v1 a group is a directory in every hierarchy. For memory, see memory_groups.py.

In the memory hierarchy, the monitors' group is a sibling of the parent group, so the containers' total limit does not
apply to it. If a monitor (conmon) were OOM-killed, its container's log and exit code would be lost.

On v2 a controller works in a group only if every ancestor delegates it. systemd may disable a controller in the root
group once no unit needs it, unless a child group delegates that controller too. So the parent group delegates all its
controllers from the start.

Moving a process into a group takes a kernel lock. After an idle period, taking that lock waits for an RCU grace period
of 5 to 20 ms. Every container start moves a process, so `warm_up` takes the lock beforehand.

The groups are neither below flota.service nor in systemd scopes:

* Containers outlive the service. cgroup v2 allows no process in a group that delegates controllers, and systemd puts a
  service's main process into the service's group. With containers below that group, the service could not restart.
* systemd removes a scope as soon as it is empty, and with it the kernel's record of an out-of-memory kill. Creating a
  container would also have to wait while systemd or D-Bus is busy.
"""

import os
import signal
from collections.abc import Iterable, Set
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from flota.base.files import path_checks
from flota.base.files.descriptors import Closing
from flota.base.message_cache import MessageCache
from flota.v1.objects_pb2 import Task
from flota.worker.runtime.cgroups import stack_shares
from flota.worker.runtime.cgroups.stack_shares import DEFAULT_SHARE, Share
from flota.worker.runtime.machine import CGROUPS, Machine

_MONITORS = "monitors"
_NEEDED = frozenset({"cpu", "memory", "pids"})
# The v1 hierarchies in which monitors are moved out of the daemon's groups. systemd kills a service's processes through
# its own hierarchy. The daemon's memory and PID limits must not apply to monitors, which outlive the daemon. The
# monitor of a container that floods its log would use up the daemon's CPU share.
_MONITOR_HIERARCHIES = ("systemd", "memory", "pids", "cpu")
# The combined weight of all containers. Other top-level groups, including the daemon's, have 100 (v2) or 1024 (v1), so
# a node whose containers saturate the CPUs still responds to its managers.
_TOP_WEIGHT = 50
_WEIGHING_HIERARCHIES = ("cpu", "blkio")


@dataclass
class _Stack:
    """A stack's group. `containers` includes those whose groups crun is about to create."""

    name: str
    containers: set[str] = field(default_factory=set)
    applied: Share | None = None


class Cgroups:
    """The groups below `machine.cgroup_parent`. All methods are quick, but may wait for the kernel's cgroup lock.

    Call the methods that add, adopt, weigh or remove groups on one thread. A stack's group is then never removed
    while crun creates a container in it.
    """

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
        self._pids = root if self._unified else root / "pids"
        self._weighing = [one for one in self._hierarchies if self._unified or _controls(one, _WEIGHING_HIERARCHIES)]
        self._cpu = next((one for one in self._hierarchies if self._unified or _controls(one, ["cpu"])), None)
        # The stacks' monitor groups need their own parent. PARENT-monitors contains processes, so on v2 it cannot
        # delegate controllers.
        self._stack_monitors = [self._cpu / f"{self._parent}-stack-{_MONITORS}"] if self._cpu else []
        self._stacks: dict[str, _Stack] = {}
        self._stack_of: dict[str, _Stack] = {}
        self._reservations = MessageCache[Task, tuple[str, Share]](lambda task: (task.id, stack_shares.share_of(task)))

    def prepare(self) -> None:
        """Create the parent group and the monitors' groups. A new parent group also gets its weight."""
        for hierarchy in self._hierarchies:
            group = hierarchy / self._parent
            weighs = hierarchy in self._weighing
            # An existing group may have an operator's settings: keep them.
            new = not path_checks.exists(group)
            if new and (weighs or group == self._memory):
                group.mkdir(parents=True)
            if self._unified:
                for above in [*reversed(group.relative_to(hierarchy).parents), group.relative_to(hierarchy)]:
                    _enable_controllers(hierarchy / above)
            if new and weighs:
                _set_weight(group, _TOP_WEIGHT)
        for group in self._monitors:
            group.mkdir(parents=True, exist_ok=True)
        if self._unified:
            _set_weight(self._unlimited_monitors, _TOP_WEIGHT)
        for group in self._stack_monitors:
            group.mkdir(exist_ok=True)
            _enable_controllers(group)
            _set_weight(group, _TOP_WEIGHT)
        for stack in list(self._stacks.values()):
            # Make `apply_shares` rewrite the weights. The BFQ I/O scheduler's weight files appear only once its module
            # is loaded.
            if stack.applied != DEFAULT_SHARE:
                stack.applied = None
            self.remove_if_unused(stack.name)

    def adopt(self, container_ids: Set[str]) -> None:
        """Record which stack cgroup holds each container, and remove the stack cgroups that hold none."""
        for top in self._tops():
            for group in filter(path_checks.is_dir, path_checks.matching(top, f"{stack_shares.PREFIX}*")):
                stack = self._stacks.setdefault(group.name, _Stack(group.name))
                stack.containers.update(name for name in os.listdir(group) if name in container_ids)
        for stack in list(self._stacks.values()):
            self._stack_of.update(dict.fromkeys(stack.containers, stack))
            self.remove_if_unused(stack.name)

    def add(self, task: Task, monitor_pid: int) -> None:
        """Register a container before crun creates its group, and move its monitor into the monitors' cgroups.

        `remove` unregisters the container.
        """
        groups = self._monitors
        if name := stack_shares.group_name(task):
            stack = self._stack_of[task.id] = self._stacks.setdefault(name, _Stack(name, applied=DEFAULT_SHARE))
            stack.containers.add(task.id)
            groups = [one for one in groups if not (self._cpu and one.is_relative_to(self._cpu))]
            groups += [top / name for top in self._stack_monitors]
        _move(monitor_pid, groups)

    def locate(self, container_id: str) -> str:
        """The path of a container's group, relative to the parent group."""
        stack = self._stack_of.get(container_id)
        return f"{stack.name}/{container_id}" if stack else container_id

    def apply_shares(self, running: Iterable[Task]) -> None:
        """Set each stack's weight and memory protection from the reservations of its running tasks."""
        shares: dict[str, Share] = {}
        for task_id, share in self._reservations.values(running):
            if share != DEFAULT_SHARE and (stack := self._stack_of.get(task_id)):
                shares[stack.name] = shares.get(stack.name, DEFAULT_SHARE).plus(share)
        for stack in self._stacks.values():
            share = shares.get(stack.name, DEFAULT_SHARE)
            if share == stack.applied:
                continue
            stack.applied = share
            for top in (*(hierarchy / self._parent for hierarchy in self._weighing), *self._stack_monitors):
                _set_weight(top / stack.name, share.weight)
            # A container's memory.low is effective only up to that of each group above it. v1 has no such file.
            with suppress(OSError):
                _write(self._memory / stack.name / "memory.low", str(share.memory_bytes))

    def missing_controllers(self) -> list[str]:
        """Return the controllers that resource limits need but that are unavailable to containers."""
        if self._unified:
            return sorted(_NEEDED.difference(_text(self._memory / "cgroup.subtree_control").split()))
        return sorted(name for name in _NEEDED if not any(_controls(one, [name]) for one in self._hierarchies))

    def place_watchdog(self, pid: int) -> None:
        """Move a watchdog out of the daemon's groups, so that it survives when those are killed."""
        _move(pid, self._monitors)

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
        group = Path(self.freezer_group(container_id))
        if self._unified:
            return _text(group / "cgroup.freeze") == "1"
        return _text(group / "freezer.state") in ("FROZEN", "FREEZING")

    def freezer_group(self, container_id: str) -> str:
        """The directory of the group through which the container is frozen."""
        return f"{self._memory if self._unified else CGROUPS / 'freezer' / self._parent}/{self.locate(container_id)}"

    def is_all_frozen(self, container_id: str) -> bool:
        """Whether all of the container's processes are frozen. Only v2 is checked, because v1 freezes synchronously."""
        events = self._memory / self.locate(container_id) / "cgroup.events"
        return not self._unified or not path_checks.exists(events) or "frozen 1" in _text(events).splitlines()

    def allow_processes(self, container_id: str) -> None:
        """Remove the container's PID limit. Raises OSError."""
        _write(self._pids / self._parent / self.locate(container_id) / "pids.max", "max")

    def limiting_processes(self) -> list[Path]:
        """The groups whose PID limits apply to the creation of every container, from the root downwards."""
        lowest = [self._pids / self._parent, own_group(self._pids, self._unified), *self._monitors]
        return sorted({one for group in lowest for one in (group, *group.parents) if one.is_relative_to(self._pids)})

    def kill(self, container_id: str) -> None:
        """Send SIGKILL to every process of a container."""
        if self._unified:
            try:
                _write(self._memory / self.locate(container_id) / "cgroup.kill", "1")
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
        if all(removed) and (stack := self._stack_of.pop(container_id, None)):
            stack.containers.remove(container_id)
        return all(removed)

    def remove_if_unused(self, name: str) -> bool:
        """Remove a stack's groups unless it has containers; False while a process prevents that."""
        if (stack := self._stacks.get(name)) is None or stack.containers:
            return True
        stack.applied = None
        removed = [_remove(f"{top}/{name}") for top in self._tops()]
        if all(removed):
            del self._stacks[name]
        return all(removed)

    def close(self) -> None:
        """Remove the monitors' and the parent group if they are empty."""
        for group in [*self._monitors, *self._tops()]:
            with suppress(OSError):
                group.rmdir()

    def _groups(self, container_id: str) -> list[str]:
        return [f"{hierarchy}/{self._parent}/{self.locate(container_id)}" for hierarchy in self._hierarchies]

    def _tops(self) -> list[Path]:
        """The groups that have a child group for each stack."""
        return [*(hierarchy / self._parent for hierarchy in self._hierarchies), *self._stack_monitors]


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


def _move(pid: int, groups: Iterable[Path]) -> None:
    """Move a process into one group of each hierarchy, and create the groups that are missing."""
    for group in groups:
        try:
            _write(f"{group}/cgroup.procs", str(pid))
        except FileNotFoundError:
            group.mkdir(parents=True, exist_ok=True)
            _write(group / "cgroup.procs", str(pid))


def _set_weight(group: Path, weight: int) -> None:
    for file, text in stack_shares.weight_files(weight).items():
        # Which of these files exist depends on the kernel.
        with suppress(OSError):
            _write(group / file, text)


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
    with Closing(os.open(file, os.O_WRONLY | os.O_CLOEXEC)) as descriptor:
        os.write(descriptor, text.encode())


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
    return not path_checks.exists(group)
