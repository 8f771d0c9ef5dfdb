"""Finds local tasks that have no listener, or a full accept queue, on the target port of a route or published port.

The check reads each task's listening sockets from the kernel, so programs see no connection. Every node checks its own
tasks, whether or not it runs the reverse proxy.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import structlog

from flota.base import conditions
from flota.base.conditions import Code
from flota.overlay.addresses import task_namespace
from flota.overlay.desired.node_state import DesiredState
from flota.overlay.errors import OverlayError
from flota.overlay.kernel.sock_diag import ANY_ADDRESS, Listener, ipv4_listeners
from flota.overlay.kernel.threads import NamespaceThreads
from flota.specs.networks.listening_ports import (
    without_ranges,
)
from flota.specs.networks.port_ranges import port_ranges
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import PortConfig

_log = structlog.get_logger("overlay")

# A check cycle runs every INTERVAL seconds. A task is reported after _MAX_FAILURES consecutive failed checks.
INTERVAL, _MAX_FAILURES = 5.0, 3
# A cycle checks up to _MAX_URGENT new or failing tasks, and up to _MAX_ROUTINE other tasks.
_MAX_URGENT, _MAX_ROUTINE = 16, 8
# Seconds for which a full accept queue stays reported. A full queue also makes every node's load balancer probes fail,
# and this report must outlast those failures.
_FULL_QUEUE_TTL = 30.0


class _Expected(NamedTuple):
    """The ports on which a task should listen, and the addresses to which their connections go."""

    routed: Collection[int]
    published: Collection[int]
    addresses: Collection[str]


class ListenerCheck:
    """Checks periodically that local tasks listen on their target ports. Owned by one Network.

    `closed_routed` and `closed_published` map a task ID to its first port with no listener.
    """

    def __init__(self, run_directory: Path, wanted: DesiredState, threads: NamespaceThreads) -> None:
        self._run_directory = run_directory
        self._wanted = wanted
        self._threads = threads
        self.closed_routed: dict[str, int] = {}
        self.closed_published: dict[str, int] = {}
        # Consecutive failed checks of each task. The task that was checked least recently comes first.
        self._failures: dict[str, int] = {}
        # Consecutive checks in which a task had a full accept queue.
        self._full: dict[str, int] = {}

    def restore(self, routed: Mapping[str, int], published: Mapping[str, int]) -> None:
        """Start with the results of the previous worker."""
        self.closed_routed, self.closed_published = dict(routed), dict(published)
        self._failures = dict.fromkeys((*routed, *published), _MAX_FAILURES)

    async def run(self, serving: Callable[[], Iterable[str]], on_change: Callable[[], None]) -> None:
        """Check until cancelled. `serving` returns the ids of the tasks that should accept connections now."""
        while True:
            before = dict(self.closed_routed), dict(self.closed_published)
            if self._wanted.model.complete:
                await self._check_some(serving())
            if before != (self.closed_routed, self.closed_published):
                on_change()
            await asyncio.sleep(INTERVAL)

    async def _check_some(self, serving: Iterable[str]) -> None:
        attached = self._wanted.tasks
        tasks = {task_id: attached[task_id] for task_id in serving if task_id in attached}
        for task_id in self._failures.keys() - tasks.keys():
            self._record(task_id, 0, 0)
            del self._failures[task_id]
            self._full.pop(task_id, None)
        failing = {one: count or one in self._full for one, count in self._failures.items()}
        urgent = [*(tasks.keys() - failing.keys()), *(one for one in failing if failing[one])]
        routine = [one for one in failing if not failing[one]]
        for task_id in urgent[:_MAX_URGENT] + routine[:_MAX_ROUTINE]:
            self._record(task_id, *await self._closed_ports(tasks[task_id]))

    async def _closed_ports(self, task: Task) -> tuple[int, int]:
        """Return the first routed port and the first published port that have no listener. 0 means none or unknown."""
        expected = self._expected(task)
        if not (expected.routed or expected.published):
            return 0, 0
        try:
            found = await self._threads.quickly_inside(task_namespace(self._run_directory, task.id), ipv4_listeners)
        except (OverlayError, OSError) as error:
            _log.debug("cannot list the listeners of a task", task=task.id, reason=str(error))
            return 0, 0
        full = {one.port for one, is_full in found.items() if is_full}
        self._record_queues(task, full & {*expected.routed, *expected.published})
        routed, published = (
            _first_closed(ports, found, expected.addresses) for ports in (expected.routed, expected.published)
        )
        return routed, published

    def _record_queues(self, task: Task, full_ports: Collection[int]) -> None:
        before = self._full.pop(task.id, 0)
        if not full_ports:
            return
        self._full[task.id] = before + 1
        if self._full[task.id] >= _MAX_FAILURES:
            cause = f"task {task.id[:12]} does not accept the connections that wait at port {min(full_ports)}"
            conditions.report(
                Code.TASK_NOT_ACCEPTING, task.id, cause, after=0, ttl=_FULL_QUEUE_TTL, service_id=task.service_id
            )

    def _expected(self, task: Task) -> _Expected:
        ingress = self._wanted.ingress()
        found = (self._wanted.model.by_id(network_id)[1].get(task.service_id) for network_id in ingress)
        services = [one for one in found if one is not None]
        in_mesh = [ports for service in services for ports in port_ranges(service) if not _is_in_host_mode(ports.first)]
        in_host_mode = [ports for ports in port_ranges(task.endpoint) if _is_in_host_mode(ports.first)]
        tcp = (ports.targets for ports in in_mesh + in_host_mode if ports.first.protocol == PortConfig.PROTOCOL_TCP)
        published = set[int]().union(*tcp)
        # Host-mode ports may target any of the task's networks. All other ports target the ingress network.
        networks = (one for one in task.networks if in_host_mode or one.network_id in ingress)
        routed = {port for service in services for port in service.routed_ports}
        for network_id in ingress:
            peer = self._wanted.model.by_id(network_id)[0].get(task.id)
            if peer is not None and peer.target_ports:
                # A task of an earlier version gets no traffic on the new version's ports.
                routed.intersection_update(peer.target_ports.values())
                published.intersection_update(peer.target_ports.values())
        return _Expected(
            routed,
            without_ranges(published),
            {address.partition("/")[0] for one in networks for address in one.addresses},
        )

    def _record(self, task_id: str, routed: int, published: int) -> None:
        before = self._failures.pop(task_id, 0)
        failures = self._failures[task_id] = before + 1 if routed or published else 0
        for results, port in ((self.closed_routed, routed), (self.closed_published, published)):
            if port and failures >= _MAX_FAILURES:
                results[task_id] = port
            else:
                results.pop(task_id, None)


def _is_in_host_mode(port: PortConfig) -> bool:
    return port.publish_mode == PortConfig.PUBLISH_MODE_HOST


def _first_closed(ports: Iterable[int], listeners: Iterable[Listener], addresses: Collection[str]) -> int:
    """Return the lowest of `ports` that has no listener on any of `addresses`, or 0."""
    reached = {one.port for one in listeners if one.address == ANY_ADDRESS or one.address in addresses}
    return min(set(ports) - reached, default=0)
