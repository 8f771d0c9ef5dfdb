"""Creates and limits the control groups of flota's own programs (memory_budgets.py), on cgroup v1 and v2."""

from contextlib import suppress
from pathlib import Path

from flota.base import conditions
from flota.base.conditions import Code
from flota.base.files import path_checks, small_files
from flota.base.processes import memory_budgets
from flota.base.processes.memory_budgets import Budget
from flota.specs.syntax.units import format_size
from flota.worker.runtime.cgroups.memory_groups import read_limit
from flota.worker.runtime.cgroups.usage import read_number, read_table
from flota.worker.runtime.machine import CGROUPS, missing_controllers

# Seconds for which an OOM kill stays reported.
_LISTED = 90.0


class HelperGroups:
    """The groups below `directory`. All methods block briefly."""

    def __init__(self, directory: Path, root: Path = CGROUPS) -> None:
        self._directory = directory
        self._root = root
        self._proxy_cpu = memory_budgets.proxy_cpu_group(directory)
        self._kills: dict[Budget, int] = {}

    def repair(self) -> None:
        """Create missing groups, set their limits, and report kills. Raises OSError."""
        if "memory" in missing_controllers(self._root):
            # The check of the containers' groups reports that, with the remedy.
            return
        self._directory.mkdir(exist_ok=True)
        if self._proxy_cpu:
            self._proxy_cpu.mkdir(exist_ok=True)
        delegated = self._directory / "cgroup.subtree_control"
        if is_unified := path_checks.exists(delegated):
            small_files.write(delegated, b"+memory")
        for budget in memory_budgets.ALL:
            group = self._directory / budget.group
            group.mkdir(exist_ok=True)
            kills = _kills_at_limit(group, is_unified)
            limit = (_limit_v2 if is_unified else _limit_v1)(group, budget.limit())
            if kills > self._kills.get(budget, kills):
                cause = f"it ran out of memory at the limit of {format_size(limit)} in {group}"
                conditions.report(Code.COMPONENT_FAILING, budget.title, cause, after=0, ttl=_LISTED)
            self._kills[budget] = kills

    def close(self) -> None:
        """Remove the groups that are empty."""
        budgets = (self._directory / budget.group for budget in memory_budgets.ALL)
        for group in filter(None, (*budgets, self._directory, self._proxy_cpu)):
            with suppress(OSError):
                group.rmdir()


def _limit_v2(group: Path, wanted: int) -> int:
    if path_checks.exists(swap := group / "memory.swap.max"):
        small_files.write(swap, b"0")
    return _raise_to(group / "memory.max", wanted)


def _limit_v1(group: Path, wanted: int) -> int:
    # The kernel requires the memory+swap limit to be at least the memory limit, so raise it first.
    if read_limit(both := group / "memory.memsw.limit_in_bytes"):
        _raise_to(both, wanted)
    limit = _raise_to(group / "memory.limit_in_bytes", wanted)
    if path_checks.exists(both):
        _raise_to(both, limit)
    return limit


def _raise_to(file: Path, wanted: int) -> int:
    """Set a limit, unless an administrator has set a higher one. Return the limit in effect."""
    if (present := read_limit(file)) < wanted:
        small_files.write(file, str(wanted).encode())
    return max(present, wanted)


def _kills_at_limit(group: Path, is_unified: bool) -> int:
    """Count the OOM kills that the cgroup's own limit caused, excluding those from a node-wide memory shortage."""
    if is_unified:
        events = read_table(f"{group}/memory.events")
        return min(events.get("oom", 0), events.get("oom_kill", 0))
    was_full = read_number(f"{group}/memory.max_usage_in_bytes") > 0.99 * read_limit(group / "memory.limit_in_bytes")
    return read_table(f"{group}/memory.oom_control").get("oom_kill", 0) if was_full else 0
