"""The life cycle of a task's network namespace: attach, change, close, detach, and adopt after a restart.

Coordinates the components that keep per-task state: interfaces, virtual addresses, published ports, PROXY protocol
listeners and the DNS server. Operations on one task run in order. Operations on different tasks run concurrently.
"""

import asyncio
import copy
import secrets
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import structlog

from flota.base import conditions
from flota.base.conditions import Code
from flota.overlay.addresses import task_namespace
from flota.overlay.desired.node_state import DesiredState
from flota.overlay.dns.resolver import links_of
from flota.overlay.dns.sockets import Sockets
from flota.overlay.dns.task_servers import TaskServers
from flota.overlay.errors import NotAttached, OverlayError
from flota.overlay.firewall import rules as firewall
from flota.overlay.ingress.loader import Publisher
from flota.overlay.ingress.proxies import Proxies
from flota.overlay.kernel import libnftables, sockets
from flota.overlay.kernel.threads import KernelThread, NamespaceThreads
from flota.overlay.load_balancing.loader import Balancer
from flota.overlay.policy.loader import Policies
from flota.overlay.probing.liveness.probes import Probes
from flota.overlay.reconciliation.reconciler import Reconciler
from flota.overlay.tasks import egress
from flota.overlay.tasks import interfaces as attachments
from flota.overlay.tasks.container_config import Sandbox, host_sandbox, is_on_host, task_sandbox
from flota.overlay.tasks.interfaces import InterfacePlan
from flota.overlay.tasks.segments import Segments
from flota.overlay.wireguard.encryption import Encryption
from flota.specs.containers.host_lines import name_node
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import NetworkAttachment

_log = structlog.get_logger("overlay")

# Seconds without a new task after which spare namespaces are created.
_IDLE_TIME = 1.0
# The maximum seconds to keep a detached task's namespace while its peers have not acknowledged all data.
_DRAIN_TIMEOUT = 2.0


@dataclass(kw_only=True)
class AttachedTasks:
    """The tasks that are attached on this node. Owned by one Network; call all methods on the event loop.

    `tasks` holds each attached task's record (see attachments.memory). Only this class modifies `tasks`.
    """

    run_directory: Path
    tasks: dict[str, Task]
    wanted: DesiredState
    encryption: Encryption
    reconciler: Reconciler
    kernel: KernelThread
    segments: Segments
    threads: NamespaceThreads
    balancer: Balancer
    publisher: Publisher
    policies: Policies
    proxies: Proxies
    probes: Probes
    dns: TaskServers
    _locks: dict[str, asyncio.Lock] = field(default_factory=dict)
    _spares_needed: asyncio.Event = field(default_factory=asyncio.Event)
    # Start at a random address, so that a task does not inherit the conntrack entries of a previous worker's task.
    _egress: Iterator[NetworkAttachment] = field(default_factory=lambda: egress.attachments(secrets.randbits(32)))

    async def attach(self, task: Task) -> Sandbox:
        """Create the task's namespace and interfaces, unless they exist. On failure, cleans up and raises OverlayError.

        A task on the network `host` uses the node's namespace.
        """
        if is_on_host(task):
            return host_sandbox(task, await self.dns.host.read())
        model, underlay = self.wanted.model, self.wanted.underlay
        async with self._lock(task.id):
            if task.id not in self.tasks:
                await self._attach_new(task)
        await self._wait_for_ports(task)
        node_address = ""
        if name_node(task.spec.container.hosts):
            # The task reaches its node through the network that has its default route.
            plans = attachments.plan(task, model.networks, underlay)
            routed = [one.network_id for one in plans if one.gateways]
            node_address = await self.kernel.call(self.segments.node_address, routed)
        netns = task_namespace(self.run_directory, task.id)
        ports = self.tasks[task.id].endpoint.ports if task.id in self.tasks else ()
        return task_sandbox(task, await self.dns.host.read(), netns, node_address or underlay.address, ports)

    async def change(self, task_id: str, networks: Sequence[NetworkAttachment]) -> None:
        """Replace a running task's networks. A removed network's DNS names are dropped before its interface.

        Raises NotAttached, another OverlayError or OSError. On failure the task keeps its previous networks.
        """
        wanted = self.wanted
        async with self._lock(task_id):
            old = self.tasks.get(task_id)
            if old is None:
                raise NotAttached(task_id)
            new = copy.deepcopy(old)
            del new.networks[:]
            new.networks.extend(networks)
            new, plans = self._plan(new, egress.attachment_of(old))
            joined = {one.network_id: wanted.model.networks[one.network_id] for one in plans}
            forwardings = {network_id: wanted.forwarding(network_id) for network_id in joined}
            await self.encryption.program({*joined, *wanted.in_use()})
            server = self.dns[task_id]
            had_uplink, has_uplink = server.has_uplink, attachments.has_uplink(plans)
            stays = [one.network_id for one in old.networks if one.network_id in joined]
            server.follow(stays, has_uplink=had_uplink and has_uplink)
            kept = old
            try:
                rules = wanted.balance_of(task_id, joined, wanted.balances(joined)), wanted.paths(joined)
                if errors := await self.balancer.update({task_id: rules}):
                    raise errors[task_id]
                await self.kernel.call(self.segments.change, old, new, plans, joined, forwardings)
                kept = new
            finally:
                self.tasks[task_id] = kept
                self.publisher.follow(kept)
                server.links = links_of(kept)
                server.follow(
                    [one.network_id for one in kept.networks], has_uplink=has_uplink if kept is new else had_uplink
                )
                self.reconciler.touch(one.network_id for task in (old, new) for one in task.networks)

    async def close(self, task_id: str) -> None:
        """Make a stopping task drop new connections instead of refusing them (firewall.closing_rules). Never raises."""
        if task_id not in self.tasks:
            return
        namespace = task_namespace(self.run_directory, task_id)
        try:
            # Loading rules takes milliseconds, so skip tasks whose only listener is the DNS server.
            if await self.threads.quickly_inside(namespace, lambda: sockets.has_listener(own=1)):
                await self.threads.inside(namespace, lambda: libnftables.load(firewall.closing_rules()))
        except (OverlayError, OSError) as error:
            _log.info("a task refuses new connections while it stops", task=task_id, reason=str(error))

    async def hold_closed_ports(self, task_id: str, is_held: bool) -> None:
        """Set whether a starting task drops connections to closed ports. Raises OverlayError, OSError."""
        if task_id in self.tasks:
            rules = firewall.remove_table("flota-closing") + (firewall.closing_rules() if is_held else "")
            await self.threads.inside(task_namespace(self.run_directory, task_id), lambda: libnftables.load(rules))

    async def hold_inner_connections(self, task_id: str, ports: Collection[int], front_ports: Collection[int]) -> None:
        """Set the closed ports to which a starting task's own connections wait. Raises OverlayError, OSError.

        They wait only once a client has connected. Connections to `front_ports` count even if they are older.
        """
        if task_id in self.tasks:
            removal = firewall.remove_table("flota-inner-hold")
            rules = firewall.inner_hold_rules(ports, front_ports) if ports else removal
            await self.threads.inside(task_namespace(self.run_directory, task_id), lambda: libnftables.load(rules))

    async def detach(self, task_id: str) -> None:
        """Remove the task's namespace and interfaces. An unknown id is no error."""
        async with self._lock(task_id):
            task = self.tasks.pop(task_id, None)
            self.balancer.forget(task_id)
            self.policies.forget(task_id)
            self.probes.forget(task_id)
            self.publisher.release_ports(task_id)
            conditions.clear(Code.NETWORK_NOT_APPLIED, _restoring(task_id))
            await self.proxies.remove(task_id)
            await self.dns.stop(task_id)
            if task is not None:
                await self._drain(task_id)
            await self.kernel.call(self.segments.detach, task_id)
            if task is not None and (task.endpoint.ports or self.publisher.flows.may_lead_to(task)):
                self.reconciler.touch(network.network_id for network in task.networks)
        self._locks.pop(task_id, None)
        if task is not None:
            await self._wait_for_ports(task)

    async def adopt(self, task_ids: set[str], known: Iterable[Task] = ()) -> None:
        """Take over these tasks after a worker restart, and remove the namespaces and interfaces of all other tasks.

        Forwarding entries and published ports stay unchanged until the first full assignment arrives. `known` holds
        tasks with complete specs, because records written before 0.3.0 lack the capabilities.
        """
        remembered = await self.kernel.call(attachments.recall, self.run_directory)
        for task_id in self.tasks.keys() - task_ids:
            await self.detach(task_id)
        keep = {
            task_id: remembered[task_id] for task_id in remembered if task_id in task_ids and task_id not in self.tasks
        }
        for task in known:
            if task.id in keep:
                attachments.note_net_admin(keep[task.id], task)
        reopened = await self.kernel.call(self.segments.take_over, keep, set(self.tasks))
        # The standby DNS server has left the queries to these sockets, so serve them before anything slow.
        unserved = {task_id: result for task_id, result in reopened.items() if isinstance(result, Sockets)}
        for task_id in list(unserved):
            if self.dns.has_saved_names(egress.without(keep[task_id])):
                self.dns.resume(keep[task_id], unserved.pop(task_id))
        if self.segments.linger:
            await self.kernel.call(self.segments.make_ready)
        await self.publisher.adopt(await self.kernel.call(self.segments.uplinks))
        for task_id, listening in reopened.items():
            if isinstance(listening, Exception):
                _report_not_restored(task_id, listening)
                continue
            self.tasks[task_id] = keep[task_id]
            self.publisher.hold_again(keep[task_id])
            try:
                await self.policies.adopt(task_id)
                await self.balancer.adopt(task_id)
                await self.proxies.add(keep[task_id])
            except (OverlayError, OSError) as error:
                _report_not_restored(task_id, error)
        for task_id, listening in unserved.items():
            self.dns.resume(keep[task_id], listening)
        self.reconciler.touch(self.wanted.in_use())

    def expect_tasks(self) -> None:
        """Trigger `create_spares` even though no task was attached."""
        self._spares_needed.set()

    async def create_spares(self) -> None:
        """Create namespaces for the next tasks, one at a time and only while no task starts. Runs until cancelled."""
        while True:
            await self._spares_needed.wait()
            while self._spares_needed.is_set():
                self._spares_needed.clear()
                await asyncio.sleep(_IDLE_TIME)
            # After a failure the next task creates its own namespace, and reports the error.
            with suppress(OverlayError, OSError):
                while not self._spares_needed.is_set() and await self.kernel.call(self.segments.stock_up):
                    pass

    async def stop(self) -> None:
        """Close the tasks' listeners and DNS servers. Their namespaces stay for the next worker."""
        for task_id in self.tasks:
            self.balancer.forget(task_id)
        await self.proxies.stop()
        await self.dns.stop_all()

    def _lock(self, task_id: str) -> asyncio.Lock:
        return self._locks.setdefault(task_id, asyncio.Lock())

    async def _attach_new(self, task: Task) -> None:
        self._spares_needed.set()
        model = self.wanted.model
        networks = {one.network_id for one in task.networks}
        revision = model.revision
        with self.encryption.expecting(networks):
            kept, listening = await self._build(task)
        networks = {one.network_id for one in kept.networks}
        # The reconciler has skipped this task and its new networks until now, and only the reconciler publishes ports.
        needs_reconciling = (
            revision != model.revision
            or task.endpoint.ports
            or task.in_quorum
            or not networks <= self.wanted.in_use()
            or any(model.networks[one].retired.subnets for one in networks)
        )
        self.tasks[kept.id] = kept
        self.dns.start(kept, listening)
        if revision != model.revision:
            # During the attach, this node may have acknowledged an allowed client that the task's rules still lack.
            await self.policies.follow(networks)
        if task.id in self.probes.unready:
            await self.probes.mute()
        if needs_reconciling:
            self.reconciler.touch(networks)

    def _plan(self, task: Task, former: NetworkAttachment | None = None) -> tuple[Task, Sequence[InterfacePlan]]:
        """Return the task, with the egress network added if needed, and its interface plans.

        `former` is the task's existing attachment to egress.NETWORK.
        """
        networks, underlay = self.wanted.model.networks, self.wanted.underlay
        plans = attachments.plan(task, networks, underlay)
        if not egress.is_needed(plans, underlay):
            return task, plans
        taken = [egress.attachment_of(one) for one in self.tasks.values()]
        task = copy.deepcopy(task)
        task.networks.append(former or next(one for one in self._egress if one not in taken))
        return task, attachments.plan(task, networks, underlay)

    async def _build(self, task: Task) -> tuple[Task, Sockets]:
        """Create the task's namespace and reserve its ports. Returns its record and the sockets of its DNS server."""
        wanted = self.wanted
        task, plans = self._plan(task)
        networks = {one.network_id: wanted.model.networks[one.network_id] for one in plans}
        forwardings = {network_id: wanted.forwarding(network_id) for network_id in networks}
        ports = self.publisher.hold_ports(task, attachments.reached_from_outside(plans))
        kept = attachments.memory(task, ports)
        try:
            await self.encryption.program(wanted.in_use())
            listening = await self.kernel.call(self.segments.attach, kept, plans, networks, forwardings)
            try:
                await self.policies.add(kept)
                await self.balancer.add(
                    task.id, wanted.balance_of(task.id, networks, wanted.balances(networks)), wanted.paths(networks)
                )
                await self.proxies.add(kept)
            except BaseException:
                self.balancer.forget(task.id)
                self.policies.forget(task.id)
                await self.proxies.remove(task.id)
                listening.close()
                await self.kernel.call(self.segments.detach, task.id)
                raise
        except BaseException:
            self.publisher.release_ports(task.id)
            raise
        return kept, listening

    async def _wait_for_ports(self, task: Task) -> None:
        """Wait until a standalone container's ports are open or closed, as users expect after start and stop."""
        if task.endpoint.ports and not task.service_id:
            await self.reconciler.in_force()

    async def _drain(self, task_id: str) -> None:
        """Wait up to _DRAIN_TIMEOUT until the task's peers have acknowledged all data that the task sent."""
        namespace = task_namespace(self.run_directory, task_id)
        end = time.monotonic() + _DRAIN_TIMEOUT
        with suppress(OSError):
            while time.monotonic() < end:
                if not await self.threads.quickly_inside(namespace, sockets.has_unacknowledged_data):
                    return
                await asyncio.sleep(0.02)


def _restoring(task_id: str) -> str:
    return f"the DNS server and ports of task {task_id}"


def _report_not_restored(task_id: str, error: Exception) -> None:
    """Report a failed restore. It is not retried, so the condition lasts until the task is detached."""
    _log.warning("cannot restore a task's DNS server, virtual addresses or ports", task=task_id, reason=str(error))
    conditions.report(Code.NETWORK_NOT_APPLIED, _restoring(task_id), str(error))
