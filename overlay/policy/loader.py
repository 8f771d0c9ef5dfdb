"""Keeps the rules of policy/rules.py up to date in the namespaces of this node's tasks, and counts what they refuse.

The rules stay in the kernel while no worker runs. A task whose service has no `allow_from` has none.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from flota.overlay.addresses import task_namespace
from flota.overlay.errors import OverlayError
from flota.overlay.firewall.rules import remove_table
from flota.overlay.kernel import libnftables
from flota.overlay.kernel.threads import NamespaceThreads
from flota.overlay.kernel_errors import applying
from flota.overlay.model import Model
from flota.overlay.policy import rules as policy
from flota.v1.checks_pb2 import ListRefusalsResponse
from flota.v1.objects_pb2 import Task

# Combinations of sender and port that are kept for each task; the most frequent ones stay.
_MAX_KEPT = 200


@dataclass
class _Loaded:
    """What a task's namespace has. `allow_from` is empty if an earlier process loaded it."""

    allow_from: tuple[str, ...] = ()
    rules: str = ""
    # The service that had each address when the counts were last read. Addresses are reused.
    senders: Mapping[str, str] = field(default_factory=dict)
    # (sender, protocol, port) → packets
    refused: Counter[tuple[str, str, int]] = field(default_factory=Counter)


class Policies:
    """Owned by one Network. Call all methods on the event loop. `tasks` are those attached here."""

    def __init__(self, run_directory: Path, threads: NamespaceThreads, model: Model, tasks: Mapping[str, Task]) -> None:
        self._run_directory = run_directory
        self._threads = threads
        self._model = model
        self._tasks = tasks
        self._loaded: dict[str, _Loaded] = {}
        self._lock = asyncio.Lock()

    async def add(self, task: Task) -> None:
        """Protect a new namespace. Raises OverlayError, OSError: the task must not start then."""
        self.forget(task.id)
        if self._wanted(task):
            async with self._lock:
                await self._update(task)

    async def adopt(self, task_id: str) -> None:
        """Take over the namespace of an earlier process. Its rules stay as they are until `follow`."""
        if f"table inet {policy.TABLE}\n" in await self._run(task_id, "list tables inet"):
            self._loaded[task_id] = _Loaded()

    def forget(self, task_id: str) -> None:
        """The task's namespace goes, and its rules with it."""
        self._loaded.pop(task_id, None)

    async def follow(self, network_ids: Iterable[str]) -> set[str]:
        """Update the tasks on these networks. Returns the networks of those for which the kernel refused."""
        networks, failed = set(network_ids), set[str]()
        concerned = [
            task
            for task in self._tasks.values()
            if any(one.network_id in networks for one in task.networks)
            and (task.id in self._loaded or self._wanted(task))
        ]
        for task in concerned:
            async with self._lock:
                with applying(f"the network policy of task {task.id}") as attempt:
                    await self._update_attached(task)
            if attempt.failed:
                failed.update(one.network_id for one in task.networks)
        return failed

    async def refusals(self, service_id: str) -> ListRefusalsResponse:
        """What the service's tasks on this node have refused, and which of them enforce its present list."""
        answer = ListRefusalsResponse()
        async with self._lock:
            for task in [task for task in self._tasks.values() if task.service_id == service_id]:
                if (loaded := self._loaded.get(task.id)) is None:
                    continue
                try:
                    await self._count(task.id, loaded, self._senders(task))
                except (OverlayError, OSError):
                    # It was detached meanwhile, or has lost its rules: it is not listed as enforcing.
                    continue
                if loaded.allow_from == self._wanted(task):
                    answer.enforcing_task_ids.append(task.id)
                for (sender, protocol, port), packets in loaded.refused.items():
                    answer.refusals.add(sender=sender, protocol=protocol, port=port, packets=packets)
        return answer

    def _wanted(self, task: Task) -> tuple[str, ...] | None:
        """The service's present list. A task that has outlived its service keeps the last one; None if unknown."""
        for attachment in task.networks:
            if (service := self._model.by_id(attachment.network_id)[1].get(task.service_id)) is not None:
                return tuple(service.allow_from)
        loaded = self._loaded.get(task.id)
        return (loaded.allow_from if loaded is not None else ()) or tuple(task.allow_from) or None

    def _senders(self, task: Task) -> dict[str, str]:
        peers = (peer for one in task.networks for peer in self._model.peers(one.network_id))
        return {address.partition("/")[0]: peer.service_name for peer in peers for address in peer.addresses}

    async def _update_attached(self, task: Task) -> None:
        try:
            if task.id in self._tasks:
                await self._update(task)
        except (OverlayError, OSError):
            if task.id in self._tasks:
                raise
        if task.id not in self._tasks:
            self.forget(task.id)

    async def _update(self, task: Task) -> None:
        allow_from, loaded = self._wanted(task), self._loaded.get(task.id)
        if allow_from is None:
            return
        if not allow_from:
            await self._run(task.id, remove_table(policy.TABLE))
            self.forget(task.id)
            return
        peers = [peer for one in task.networks for peer in self._model.peers(one.network_id)]
        rules, senders = policy.rules(task.service_id, allow_from, peers), self._senders(task)
        if loaded is None or rules != loaded.rules:
            await self._run(task.id, rules)
        if loaded is None:
            loaded = self._loaded[task.id] = _Loaded(senders=senders)
        loaded.allow_from, loaded.rules = allow_from, rules
        if senders != loaded.senders:
            await self._count(task.id, loaded, senders)

    async def _count(self, task_id: str, loaded: _Loaded, senders: Mapping[str, str]) -> None:
        """Move the kernel's counts to `loaded`, under the names of their senders."""
        if counts := policy.refused(await self._run(task_id, f"list table inet {policy.TABLE}")):
            await self._run(task_id, policy.RESET_COUNTS)
        for address, protocol, port, packets in counts:
            loaded.refused[loaded.senders.get(address) or senders.get(address) or address, protocol, port] += packets
        loaded.refused = Counter(dict(loaded.refused.most_common(_MAX_KEPT)))
        loaded.senders = senders

    async def _run(self, task_id: str, commands: str) -> str:
        namespace = task_namespace(self._run_directory, task_id)
        return await self._threads.inside(namespace, lambda: libnftables.load(commands))
