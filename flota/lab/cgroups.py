"""Creates, joins and removes a lab's control groups in every hierarchy: cgroup v1, v2 or both.

In v2, a group that delegates controllers cannot hold processes, so a machine's own processes live in its child group
`init` (`settle`). A v2 tree next to v1 trees only tracks processes.

The kernel's scheduler gives a whole group the same CPU share as one sibling process. If other processes run in the root
group, as in a container without systemd, all labs together would get the share of one process. Busy containers would
use that share up, and each daemon would wait for a time slice on every wakeup, a dozen times per request. On such
machines, labs get a higher weight (`_set_cpu_weight`).
"""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
_LEAF = "init"
# The CPU weight of all labs together, for cgroup v1 and v2: eight times that of a process.
_WEIGHTS = {"cpu.shares": "8192", "cpu.weight": "800"}


@dataclass(frozen=True)
class Hierarchy:
    """One mounted tree of control groups."""

    path: Path
    unified: bool
    # The options to mount the tree again: its controllers, or name=….
    options: str


def hierarchies() -> list[Hierarchy]:
    """All trees mounted on this machine."""
    found = {}
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        before, _, after = line.partition(" - ")
        kind, _, superblock = after.split(" ", 2)
        path = Path(before.split()[4])
        if kind in ("cgroup", "cgroup2") and path.is_relative_to(ROOT):
            words = [word for word in superblock.split(",") if word not in ("rw", "ro", "xattr")]
            options = ",".join(word for word in words if not word.startswith("release_agent="))
            found[path] = Hierarchy(path, kind == "cgroup2", options if kind == "cgroup" else "")
    return list(found.values())


def make(path: str) -> None:
    """Create the group `path` in every hierarchy, ready to take processes."""
    trees = hierarchies()
    for tree in trees:
        group = tree.path
        for part in path.split("/"):
            if tree.unified and len(trees) == 1:
                _enable_controllers(group)
            group /= part
            group.mkdir(exist_ok=True)
            if "cpuset" in tree.options.split(","):
                for name in ("cpuset.cpus", "cpuset.mems"):
                    if not (group / name).read_text().strip():
                        (group / name).write_text((group.parent / name).read_text())
        _set_cpu_weight(tree.path / path.split("/")[0])


def _set_cpu_weight(top: Path) -> None:
    """Raise the CPU weight of the labs' top group if it competes with processes in the root group."""
    groups = [line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines()]
    if any(group == "/" and (not names or "cpu" in names.split(",")) for names, group in groups):
        for name, weight in _WEIGHTS.items():
            if (top / name).exists():
                (top / name).write_text(weight)


def enter(path: str) -> None:
    """Move the calling process to the group `path` in every hierarchy."""
    for tree in hierarchies():
        (tree.path / path / "cgroup.procs").write_text("0")


def settle(root: Path) -> None:
    """Move the process from the root of its version 2 tree into a child, so that the root can delegate controllers."""
    leaf = root / _LEAF
    leaf.mkdir(exist_ok=True)
    (leaf / "cgroup.procs").write_text("0")
    _enable_controllers(root)


def _enable_controllers(group: Path) -> None:
    for controller in (group / "cgroup.controllers").read_text().split():
        with suppress(OSError):  # Some controllers cannot be delegated; labs work without them.
            (group / "cgroup.subtree_control").write_text(f"+{controller}")


def thaw(path: str) -> None:
    """Thaw the group `path` and its descendants. With cgroup v1, a frozen process does not die even of SIGKILL."""
    for tree in hierarchies():
        for group in _descendants(tree.path / path) if "freezer" in tree.options.split(",") else ():
            with suppress(OSError):  # The group may have been removed meanwhile.
                (group / "freezer.state").write_text("THAWED")


def remove(path: str, limit: float = 30.0) -> None:
    """Remove the group `path` and its descendants from every hierarchy. Its processes must be dead."""
    # Killed processes remain in a frozen group, as after a machine has shut itself down.
    thaw(path)
    deadline = time.monotonic() + limit
    for tree in hierarchies():
        for group in _descendants(tree.path / path):
            while group.exists():
                try:
                    group.rmdir()
                except FileNotFoundError:
                    break
                except OSError:
                    if time.monotonic() > deadline:
                        raise
                    time.sleep(0.005)  # The kernel removes dead processes from the group a little later.


def remove_if_empty(path: str) -> None:
    """Remove the group `path` from each hierarchy in which it is empty."""
    for tree in hierarchies():
        with suppress(OSError):
            (tree.path / path).rmdir()


def _descendants(group: Path) -> Iterator[Path]:
    """`group` and all groups in it, the deepest first."""
    for directory, _, _ in os.walk(group, topdown=False):
        yield Path(directory)
