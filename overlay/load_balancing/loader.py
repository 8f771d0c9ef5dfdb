"""Loads the rules of virtual addresses into tasks' namespaces, and deletes their stale conntrack entries.

A change of one service reaches every task on its network. To keep that cheap, each task has an open netlink socket, one
call on a thread serves all tasks, and only the tasks that have called the service list their conntrack entries.
"""

import asyncio
from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random

from flota.overlay.addresses import task_namespace
from flota.overlay.desired import flows
from flota.overlay.desired import virtual_addresses as balance
from flota.overlay.desired.flows import Paths
from flota.overlay.desired.virtual_addresses import Balance, Rows
from flota.overlay.dns.sockets import ADDRESS, PORT
from flota.overlay.errors import OverlayError
from flota.overlay.kernel import conntrack, libnftables, nf_tables
from flota.overlay.kernel.own_addresses import locality_test
from flota.overlay.kernel.threads import NamespaceThreads
from flota.overlay.load_balancing import messages
from flota.overlay.load_balancing.reload_pacing import may_wait
from flota.specs.networks.packed_addresses import packed_address


@dataclass
class _Table:
    """The rules in one task's namespace. The methods block."""

    kernel: nf_tables.Connection
    # The paths that the conntrack entries agree with.
    paths: Paths = field(default_factory=dict)
    balance: Balance = field(default_factory=dict)
    rows: Rows = field(default_factory=dict)
    has_ipv6: bool = False
    # The destinations of entries that may be older than the kernel's set `called`. None until they have been listed.
    destinations: Set[bytes] | None = frozenset()
    # Whether the rules have been compared with the desired state, which may have changed during their first load.
    is_checked: bool = False

    def load(self, wanted: Balance, random: Random, tables: tuple[bytes, ...] = ()) -> None:
        commands, rows = balance.change(self.balance, wanted, self.rows, random)
        needs_ipv6 = not self.has_ipv6 and any(":" in command.address for command in commands)
        if tables or commands:
            self.kernel.commit((*tables, *(messages.new_table(6) if needs_ipv6 else ()), *messages.messages(commands)))
        self.balance, self.rows, self.has_ipv6 = wanted, rows, self.has_ipv6 or needs_ipv6

    def read(self) -> None:
        """Take over the table of an earlier process. Call it in the task's namespace."""
        self.destinations = None
        self.has_ipv6 = "table ip6 flota" in libnftables.load("list tables ip6")
        # List one table per call. In a combined call, libnftables caches only the last table and misses the first.
        for family in ("ip", "ip6") if self.has_ipv6 else ("ip",):
            addresses, rows = balance.loaded(libnftables.load(f"list table {family} flota"))
            self.balance |= addresses
            self.rows |= rows
        self.paths = dict.fromkeys(self.balance, frozenset())

    def may_have_stale_flows(self, narrowed: Set[str]) -> bool:
        return self.destinations is None or any(
            packed_address(address) in self.destinations or not self.kernel.lacks(messages.call_record(address))
            for address in narrowed
        )

    def sweep(self, paths: Paths) -> None:
        """Call it in the task's namespace."""
        living = {
            packed_address(address): set(map(packed_address, paths.get(address, ()))) for address in self.paths | paths
        }
        virtual = set(map(packed_address, self.balance))
        remaining = conntrack.sweep(partial(flows.is_stale_in_task, living, virtual, locality_test()))
        self.paths, self.destinations = paths, {destination for destination, _ in remaining}


class Balancer:
    """The virtual addresses of all local tasks. Callers must not modify the values that they have passed."""

    def __init__(self, run_directory: Path, threads: NamespaceThreads, random: Random) -> None:
        self._run_directory = run_directory
        self._threads = threads
        self._random = random
        self._tables: dict[str, _Table] = {}
        self._lock = asyncio.Lock()

    async def add(self, task_id: str, wanted: Balance, paths: Paths) -> None:
        """Load the table of a new namespace. Call `forget` if this fails."""

        def create() -> None:
            table = self._tables[task_id] = _Table(nf_tables.Connection(), paths)
            table.load(wanted, self._random, messages.new_table(4, ADDRESS, PORT))

        await self._threads.quickly_inside(task_namespace(self._run_directory, task_id), create)

    async def adopt(self, task_id: str) -> None:
        """Take over a namespace of an earlier process. Its backends stay as they are until the first `update`."""

        def read() -> None:
            table = self._tables[task_id] = _Table(nf_tables.Connection())
            table.read()

        async with self._lock:
            await self._threads.inside(task_namespace(self._run_directory, task_id), read)

    async def update(self, wanted: Mapping[str, tuple[Balance, Paths]]) -> dict[str, Exception]:
        """Update these tasks' rules, and then delete their stale entries. Returns the kernel's errors by task ID."""
        errors: dict[str, Exception] = {}
        callers: dict[str, _Table] = {}

        def load() -> None:
            # Tasks on the same networks share their paths, so one comparison serves them all.
            compared: tuple[Paths, Paths] = {}, {}
            narrowed: set[str] = set()
            for task_id, (backends, paths) in wanted.items():
                if (table := self._tables.get(task_id)) is None:
                    continue
                if compared != (table.paths, paths):
                    compared, narrowed = (table.paths, paths), flows.narrowed(table.paths, paths)
                try:
                    if table.balance != backends:
                        table.load(backends, self._random)
                    if table.may_have_stale_flows(narrowed):
                        callers[task_id] = table
                    else:
                        table.paths = paths
                except (OverlayError, OSError) as error:
                    errors[task_id] = error

        async def sweep(task_id: str) -> None:
            namespace = task_namespace(self._run_directory, task_id)
            try:
                await self._threads.inside(namespace, partial(callers[task_id].sweep, wanted[task_id][1]))
            except (OverlayError, OSError) as error:
                errors[task_id] = error

        if wanted:
            async with self._lock:
                await self._threads.inside(None, load)
                await asyncio.gather(*map(sweep, callers))
        return errors

    async def withdraw(self, wanted: Mapping[str, Balance]) -> bool:
        """Remove these tasks' backends that are not wanted. Returns False if a full `update` is needed.

        Raises OverlayError, OSError.
        """

        def load() -> bool:
            is_done = True
            for task_id, backends in wanted.items():
                if (table := self._tables.get(task_id)) is None or table.balance == backends:
                    continue
                if (rest := balance.without(table.balance, backends)) is None:
                    is_done = False
                else:
                    table.load(rest, self._random)
            return is_done

        async with self._lock:
            return await self._threads.inside(None, load)

    def is_checked(self, task_id: str) -> bool:
        """Whether `may_wait` or `is_current` has been called for the task's current namespace."""
        table = self._tables.get(task_id)
        return table is None or table.is_checked

    def may_wait(self, task_id: str, wanted: Balance) -> bool:
        """Whether the task's loaded rules remain valid, so that the update to `wanted` can be deferred."""
        if (table := self._tables.get(task_id)) is None:
            return True
        table.is_checked = True
        return not self._lock.locked() and may_wait(table.balance, wanted)

    def is_current(self, task_id: str, wanted: Balance, paths: Paths) -> bool:
        """Whether an `update` would change nothing."""
        if (table := self._tables.get(task_id)) is None:
            return True
        table.is_checked = True
        is_known = not self._lock.locked() and table.destinations is not None
        return is_known and table.balance == wanted and table.paths == paths

    def forget(self, task_id: str) -> None:
        """Release a task's namespace."""
        if (table := self._tables.pop(task_id, None)) is not None:
            table.kernel.close_soon()
