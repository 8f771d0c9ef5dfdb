"""Frees waiting connections from a starting task that no longer gets traffic.

While no task is ready, connections go to starting tasks, which leave SYNs for closed ports unanswered. Conntrack sends
each repeated SYN to the same task. Once the entry is deleted, the next SYN passes the rules and reaches a ready task.
"""

from functools import partial
from pathlib import Path

from flota.overlay.addresses import network_namespace, task_namespace
from flota.overlay.desired import flows
from flota.overlay.desired.node_state import DesiredState
from flota.overlay.kernel import conntrack
from flota.overlay.kernel.threads import NamespaceThreads
from flota.specs.networks.packed_addresses import packed_address


class WaitingFlows:
    """The waiting connections to one node's virtual addresses and published ports."""

    def __init__(self, run_directory: Path, threads: NamespaceThreads, wanted: DesiredState) -> None:
        self._run_directory = run_directory
        self._threads = threads
        self._wanted = wanted
        # By network: the addresses for which no connection waits any more.
        self._freed: dict[str, frozenset[str]] = {}

    async def free(self, network_id: str, addresses: frozenset[str]) -> None:
        """Call it when the rules no longer lead to `addresses`. Raises OverlayError, OSError."""
        if new := addresses.difference(self._freed.pop(network_id, ())):
            is_stale = partial(flows.waits_for, set(map(packed_address, new)))
            for namespace in self._balancing_namespaces(network_id):
                await self._threads.inside(namespace, partial(conntrack.sweep, is_stale))
        if addresses:
            self._freed[network_id] = addresses

    def _balancing_namespaces(self, network_id: str) -> list[Path]:
        if network_id in self._wanted.ingress():
            return [network_namespace(self._run_directory, network_id)]
        return [task_namespace(self._run_directory, task.id) for task in self._wanted.tasks_on(network_id)]
