"""Loads the rules of desired/virtual_addresses.py into tasks' namespaces, and drops connections to removed tasks."""

import asyncio
from collections.abc import Set
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random

from flota.overlay.addresses import task_namespace
from flota.overlay.desired import virtual_addresses as balance
from flota.overlay.desired.virtual_addresses import Balance, Rows
from flota.overlay.dns.server import ADDRESS, PORT
from flota.overlay.kernel import libnftables, nf_tables
from flota.overlay.kernel.conntrack import end_connections
from flota.overlay.kernel.threads import NamespaceThreads
from flota.overlay.load_balancing import messages as balance_rules
from flota.overlay.load_balancing.reload_pacing import may_wait


@dataclass
class _Loaded:
    """The rules loaded in a task's namespace. `seen` holds the addresses that connections may have been sent to."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    balance: Balance = field(default_factory=dict)
    rows: Rows = field(default_factory=dict)
    seen: set[str] = field(default_factory=set)
    has_ipv6: bool = False
    # Whether the rules have been compared with the desired state, which may have changed during their first load.
    is_checked: bool = False


class Balancer:
    """Loads virtual address rules into local tasks' namespaces, concurrently across tasks and in order per task."""

    def __init__(self, run_directory: Path, threads: NamespaceThreads, random: Random) -> None:
        self._run_directory = run_directory
        self._threads = threads
        self._random = random
        self._tasks: dict[str, _Loaded] = {}

    async def add(self, task_id: str, wanted: Balance) -> None:
        """Load the table of a new namespace."""
        loaded = self._tasks[task_id] = _Loaded()
        async with loaded.lock:
            await self._load(task_id, loaded, balance_rules.new_table(4, ADDRESS, PORT), wanted)

    async def adopt(self, task_id: str) -> None:
        """Take over a namespace of an earlier process. Its table stays as it is until the first `update`."""
        loaded = self._tasks[task_id] = _Loaded()
        async with loaded.lock:
            namespace = task_namespace(self._run_directory, task_id)
            tables = await self._threads.inside(namespace, lambda: libnftables.load("list tables ip6"))
            loaded.has_ipv6 = "table ip6 flota" in tables
            # List one table per call. In a combined call, libnftables caches only the last table and misses the first.
            for listed in ("list table ip flota", *(["list table ip6 flota"] if loaded.has_ipv6 else [])):
                listing = await self._threads.inside(namespace, partial(libnftables.load, listed))
                addresses, rows = balance.loaded(listing)
                loaded.balance |= addresses
                loaded.rows |= rows

    async def update(self, task_id: str, wanted: Balance, alive: Set[str]) -> None:
        """Update the rules to `wanted`, and drop connections to addresses that are not in `alive`."""
        loaded = self._tasks.get(task_id)
        if loaded is None:
            return
        async with loaded.lock:
            await self._load(task_id, loaded, (), wanted)
            gone = loaded.seen - alive
            if gone:
                namespace = task_namespace(self._run_directory, task_id)
                await self._threads.inside(namespace, lambda: end_connections(gone))
                loaded.seen -= gone

    async def withdraw(self, task_id: str, wanted: Balance) -> bool:
        """Remove the task's backends that are not in `wanted`. Returns False if a full `update` is needed."""
        loaded = self._tasks.get(task_id)
        if loaded is None:
            return True
        async with loaded.lock:
            rest = balance.without(loaded.balance, wanted)
            if rest is None:
                return False
            await self._load(task_id, loaded, (), rest)
            return True

    def is_checked(self, task_id: str) -> bool:
        """Whether `may_wait` or `is_current` has been called for the task's current namespace."""
        loaded = self._tasks.get(task_id)
        return loaded is None or loaded.is_checked

    def may_wait(self, task_id: str, wanted: Balance) -> bool:
        """Whether the task's loaded rules remain valid, so that the update to `wanted` can be deferred."""
        loaded = self._tasks.get(task_id)
        if loaded is None:
            return True
        loaded.is_checked = True
        return not loaded.lock.locked() and may_wait(loaded.balance, wanted)

    def is_current(self, task_id: str, wanted: Balance, alive: Set[str]) -> bool:
        """Whether an `update` would change nothing."""
        loaded = self._tasks.get(task_id)
        if loaded is None:
            return True
        loaded.is_checked = True
        return not loaded.lock.locked() and loaded.balance == wanted and loaded.seen <= alive

    def forget(self, task_id: str) -> None:
        """Forget a task whose namespace, including its table, is being removed."""
        self._tasks.pop(task_id, None)

    async def _load(self, task_id: str, loaded: _Loaded, before: tuple[bytes, ...], wanted: Balance) -> None:
        needs_ipv6 = not loaded.has_ipv6 and balance.needs_ipv6(wanted)
        tables = before + (balance_rules.new_table(6) if needs_ipv6 else ())
        commands, rows = balance.change(loaded.balance, wanted, loaded.rows, self._random)
        if tables or commands:
            messages = (*tables, *balance_rules.messages(commands))
            namespace = task_namespace(self._run_directory, task_id)
            await self._threads.quickly_inside(namespace, lambda: nf_tables.commit(messages))
            loaded.has_ipv6 = loaded.has_ipv6 or needs_ipv6
        loaded.balance, loaded.rows = dict(wanted), rows
        loaded.seen.update(*(backends for backends in wanted.values() if backends != balance.HELD))
