"""The memory controller of the containers' parent group and of the groups below it, on cgroup v1 and v2.

It limits and protects all containers together, measures them, and determines the cause of an OOM kill. The files are
described in the kernel's Documentation/admin-guide/cgroup-v2.rst and cgroup-v1/memory.rst. All methods block briefly.
"""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

from flota.base.files import path_checks, small_files
from flota.worker.runtime.cgroups.cgroups import own_group
from flota.worker.runtime.cgroups.usage import read_number, read_table
from flota.worker.runtime.machine import CGROUPS, Machine

# On v1 a limit above this means "no limit".
_UNLIMITED = 1 << 60
# The total limit is lowered only if the containers' usage is at least this many bytes below the new limit.
_HEADROOM = 32 << 20
# The kernel charges in batches, so a group's peak may stay this far below the limit that it ran into.
_PEAK_SLACK = 2 << 20
_WITH_SWAP = "memory.memsw.limit_in_bytes"
_PAGE = os.sysconf("SC_PAGE_SIZE")


class Shortage(Enum):
    """The memory limit that caused an OOM kill in a container."""

    OWN_LIMIT = auto()
    NODE = auto()


class MemoryGroups:
    """Controls the containers' memory cgroups. Without a memory controller nothing is limited, and all values are 0."""

    def __init__(self, machine: Machine, locate: Callable[[str], str], record: Path, root: Path = CGROUPS) -> None:
        """`locate` is Cgroups.locate.

        The file `record` stores the last limit that flota set, to distinguish it from an administrator's limit. The
        file lasts as long as the groups.
        """
        self._locate = locate
        self._unified = machine.unified_cgroups
        hierarchy = root if self._unified else root / "memory"
        self._parent = hierarchy / machine.cgroup_parent.strip("/")
        self._contains_flota = own_group(hierarchy, self._unified).is_relative_to(self._parent)
        self._record = record
        self._limit_file = "memory.max" if self._unified else "memory.limit_in_bytes"
        self._usage_file = "memory.current" if self._unified else "memory.usage_in_bytes"

    def limit_all(self, wanted: int) -> bool:
        """Set the containers' total memory limit. Raises OSError.

        Returns False without a change if their usage is so high that the limit would cause an OOM kill. A lower limit
        that an administrator has set is kept.
        """
        file, wanted = self._parent / self._limit_file, wanted // _PAGE * _PAGE
        present = self._limit(self._parent)
        if present == wanted or self._contains_flota or not path_checks.exists(file):
            return True
        if 0 < present < wanted:
            if present != read_number(str(self._record)):
                return True
        elif self.used() + _HEADROOM > wanted:
            return False
        # On v1 the limit of memory cannot exceed that of memory plus swap.
        if 0 < read_limit(self._parent / _WITH_SWAP) < wanted:
            _set_limit(self._parent / _WITH_SWAP, wanted)
        if not _set_limit(file, wanted):
            return False
        small_files.replace(self._record, str(wanted).encode())
        return True

    def limit_swap(self, limit: int, granted: int) -> bool:
        """Count swap toward the `limit` of `limit_all`. Returns False if the containers use too much. Raises OSError.

        cgroup v2 limits swap separately from memory. `granted` is the total swap that the containers' own limits allow.
        The v2 swap limit is `granted`, capped at the unused part of `limit`, so a leak stops at `limit` without first
        filling the swap.
        """
        file = self._parent / ("memory.swap.max" if self._unified else _WITH_SWAP)
        if self._contains_flota or not path_checks.exists(file):
            return True
        present, wanted = small_files.read(file).strip(), limit
        if self._unified:
            swapped = read_number(f"{self._parent}/memory.swap.current") if present == b"max" else 0
            if swapped and self.used() + swapped + _HEADROOM > limit:
                return False
            wanted = min(granted, max(0, limit - self.used())) if granted else 0
        wanted = wanted // _PAGE * _PAGE
        return present == str(wanted).encode() or _set_limit(file, wanted)

    def protect_all(self, reserved: int) -> None:
        """Protect the containers' reservations from reclaim. Raises OSError.

        On v2, a group's memory.low is effective only up to its parent's value.
        """
        file, reserved = self._parent / "memory.low", reserved // _PAGE * _PAGE
        if not self._contains_flota and path_checks.exists(file) and read_number(str(file)) != reserved:
            small_files.write(file, str(reserved).encode())

    def left_and_limit(self) -> tuple[int, int]:
        """Return the bytes still available to containers, and their shared limit. Both are 0 if there is no limit."""
        limit = self._limit(self._parent)
        return max(0, limit - self.used()), limit

    def used(self, container_id: str = "") -> int:
        """Return the bytes used by one container or by all, excluding clean page cache, which the kernel can drop."""
        group = self._group(container_id)
        stat = read_table(f"{group}/memory.stat")
        if self._unified:
            cached, dirty = ("active_file", "inactive_file"), ("file_dirty", "file_writeback")
        else:
            cached, dirty = ("total_active_file", "total_inactive_file"), ("total_dirty", "total_writeback")
        clean = max(0, sum(stat.get(name, 0) for name in cached) - sum(stat.get(name, 0) for name in dirty))
        return max(0, read_number(f"{group}/{self._usage_file}") - clean)

    def exceeds(self, container_id: str, reserved: int) -> bool:
        """Whether a container uses more than `reserved` bytes. The costly memory.stat is read only if necessary."""
        usage = read_number(f"{self._group(container_id)}/{self._usage_file}")
        return usage > reserved and self.used(container_id) > reserved

    def set_oom_score(self, container_id: str, score: int) -> bool:
        """Set the `oom_score_adj` of all processes of a container, and return whether any changed."""
        changed = False
        for directory, _, _ in os.walk(self._group(container_id)):
            # Groups and processes may end at any time.
            with suppress(OSError):
                for pid in small_files.read(f"{directory}/cgroup.procs").split():
                    file = f"/proc/{int(pid)}/oom_score_adj"
                    with suppress(OSError):
                        if int(small_files.read(file)) != score:
                            small_files.write(file, str(score).encode())
                            changed = True
        return changed

    def shortage(self, container_id: str) -> Shortage | None:
        """Return the cause of an OOM kill in the container; None if there was none."""
        group = self._group(container_id)
        events = self._events(container_id)
        if not events.get("oom_kill"):
            return None
        if self._unified:
            # `oom` is counted in the group whose limit was reached, and `oom_kill` in the victim's group.
            is_own = bool(events.get("oom"))
        else:
            limit = self._limit(Path(group))
            is_own = bool(limit) and read_number(f"{group}/memory.max_usage_in_bytes") + _PEAK_SLACK >= limit
        return Shortage.OWN_LIMIT if is_own else Shortage.NODE

    def oom_kills(self, container_id: str) -> int:
        """Return how many of a container's processes the kernel has killed for lack of memory."""
        return self._events(container_id).get("oom_kill", 0)

    def _group(self, container_id: str) -> str:
        return f"{self._parent}/{self._locate(container_id)}"

    def _events(self, container_id: str) -> dict[str, int]:
        return read_table(f"{self._group(container_id)}/{'memory.events' if self._unified else 'memory.oom_control'}")

    def _limit(self, group: Path) -> int:
        """Return the group's memory limit in bytes; 0 if it has none."""
        return read_limit(group / self._limit_file)


def read_limit(file: Path) -> int:
    """Return the limit in a file in bytes; 0 if there is none."""
    limit = read_number(str(file))
    return limit if limit < _UNLIMITED else 0


def _set_limit(file: Path, limit: int) -> bool:
    """Returns False if the kernel cannot reclaim enough (v1). Raises OSError."""
    try:
        small_files.write(file, str(limit).encode())
    except OSError as error:
        if error.errno == errno.EBUSY:
            return False
        raise
    return True
