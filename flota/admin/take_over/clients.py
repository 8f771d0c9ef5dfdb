"""Finds out whether a client has reached the services of a take-over, so that a return to Docker would lose its writes.

Three facts decide: the states through which the tasks have passed, the kernel's connection counters in the network
namespaces of the tasks that run on this node, and the change times of the volumes' files. Packet counters would not do,
because nodes probe their tasks. Where the facts leave it open, the answer is that a client may have come.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import BinaryIO, NamedTuple

import grpc

from flota.base.background import cancel
from flota.client.errors import ClientError
from flota.client.watch import Selector, View, watch_until
from flota.specs.access.ownership import STACK
from flota.specs.networks.network_options import HOST, is_in_lan
from flota.specs.task_states import is_terminal
from flota.specs.volumes.claims import claims_of
from flota.stacks.model import Stack
from flota.terminal.session import Session
from flota.v1.control_pb2 import ListNetworksRequest
from flota.v1.local_pb2 import ListVolumesRequest
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import TaskSpec
from flota.v1.types_pb2 import PortConfig, TaskState


class Traffic(NamedTuple):
    """The counters of a network namespace. A connection within it, as of a health check, is opened and accepted."""

    accepted: int = 0
    opened: int = 0
    datagrams: int = 0

    @classmethod
    def parse(cls, snmp: str) -> Traffic:
        """Convert the text of /proc/net/snmp, in which a line of values follows each line of names."""
        lines = [line.split() for line in snmp.splitlines()]
        counters = {
            f"{names[0]}{name}": int(value)
            for names, values in zip(lines[::2], lines[1::2], strict=True)
            for name, value in zip(names[1:], values[1:], strict=True)
        }
        opened = max(0, counters["Tcp:ActiveOpens"] - counters["Tcp:AttemptFails"])
        return cls(counters["Tcp:PassiveOpens"], opened, counters["Udp:InDatagrams"])


@dataclass
class Observed:
    """What is known of one task."""

    service: str
    has_mounts: bool = False
    # At some time, clients could connect to it.
    was_open: bool = False
    # None if it has ended, runs on another node, or shares the node's network.
    traffic: Traffic | None = None

    @property
    def has_had_client(self) -> bool:
        return self.traffic is not None and self.traffic.accepted > self.traffic.opened

    @property
    def may_have_written_for_client(self) -> bool:
        """A task without mounts stores data only through another task, whose counters show that."""
        if not self.has_mounts:
            return False
        if self.traffic is None:
            return self.was_open
        # A consumer of a queue connects to its clients, even before it is ready.
        return any(self.traffic) if self.was_open else self.traffic.opened > self.traffic.accepted


def reason_to_stay(tasks: Sequence[Observed], changed_volumes: Sequence[str], *, saw_all_tasks: bool) -> str:
    """Return why flota's data must stay in use, or "" if a return to Docker loses no client's write."""
    for task in tasks:
        if task.has_had_client:
            return f"clients have connected to {task.service}"
    if not changed_volumes:
        return ""
    for task in tasks:
        if task.may_have_written_for_client:
            return f"clients may have reached {task.service}, and volume {changed_volumes[0]} has changed"
    return "" if saw_all_tasks else f"volume {changed_volumes[0]} has changed while this command did not watch"


def gets_traffic(task: Task) -> bool:
    """Whether this state of a task shows that the load balancer and DNS have led clients to it."""
    container = task.status.container
    # A task that starts while its service is being removed never becomes a backend.
    if task.desired_state == TaskState.TASK_STATE_REMOVE:
        return False
    if task.status.state == TaskState.TASK_STATE_RUNNING or task.HasField("running_since"):
        return True
    # A task that waits for further ports already gets the connections of its open ones.
    return container.HasField("running_at") or (container.awaits_ports and bool(container.listening_ports))


def has_own_address(task: Task, lan_networks: Collection[str]) -> bool:
    """Whether clients reach the task without the load balancer, which waits for its health check."""
    has_host_port = any(port.publish_mode == PortConfig.PUBLISH_MODE_HOST for port in task.endpoint.ports)
    is_on_lan = any(attachment.network_id in lan_networks for attachment in task.networks)
    return has_host_port or is_on_lan or _shares_host_network(task)


def _shares_host_network(task: Task) -> bool:
    return any(attachment.target == HOST for attachment in task.spec.networks)


def has_changed(directory: str, since: float) -> bool:
    """Whether a directory's content has changed since a wall time. It also counts as changed if it cannot be read."""
    try:
        # Mounting a volume changes the attributes of its top directory.
        if os.stat(directory).st_mtime >= since:
            return True
        folders = [directory]
        while folders:
            with os.scandir(folders.pop()) as entries:
                for entry in entries:
                    if entry.stat(follow_symlinks=False).st_ctime >= since:
                        return True
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(entry.path)
    except OSError:
        return True
    return False


class ClientWatch:
    """Observes the tasks of a stack from its deploy until after its removal."""

    def __init__(self, session: Session, stack: Stack, node_id: str) -> None:
        self._session = session
        self._stack = stack
        self._node_id = node_id
        self._saw_all_tasks = False
        self._streams = 0
        self._tasks: dict[str, Task] = {}
        self._opened: set[str] = set()
        # By task id. An open file keeps the counters readable after the task has ended.
        self._counters: dict[str, BinaryIO] = {}
        self._files = ExitStack()
        self._is_counting = False

    @asynccontextmanager
    async def watching(self, *, is_first_deploy: bool) -> AsyncIterator[None]:
        """Observe during the block. Without `is_first_deploy`, earlier tasks may have come and gone."""
        self._saw_all_tasks = is_first_deploy
        following = asyncio.create_task(self._follow(), name="watching the tasks of a take-over")
        try:
            yield
        finally:
            self.release()
            await cancel(following)

    async def reason_to_stay(self, copied_at: float) -> str:
        """See the function of this name. A later call also covers the connections that came in between."""
        self._is_counting = True
        changed = await self._changed_volumes(copied_at)
        networks = (await self._session.control.ListNetworks(ListNetworksRequest())).networks
        lan_networks = {network.id for network in networks if is_in_lan(network.spec)}
        for task in self._tasks.values():
            if task.status.container.HasField("started_at") and has_own_address(task, lan_networks):
                self._opened.add(task.id)
        observed = [
            Observed(
                task.service_annotations.name,
                has_mounts=bool(task.spec.container.mounts),
                was_open=task.id in self._opened,
                traffic=self._traffic(task),
            )
            for task in self._tasks.values()
        ]
        return reason_to_stay(observed, changed, saw_all_tasks=self._saw_all_tasks and self._streams == 1)

    def release(self) -> None:
        """Close the counters, which keep the network namespaces of ended tasks alive."""
        self._is_counting = False
        self._files.close()
        self._counters.clear()

    async def _follow(self) -> None:
        with suppress(ClientError, grpc.aio.AioRpcError):
            await watch_until(self._session, [Selector(kind="task")], self._note)
        self._saw_all_tasks = False

    def _note(self, view: View) -> bool:
        self._streams += view.is_first
        for task in (message.object.task for message in view.changes):
            if task.service_annotations.labels.get(STACK) == self._stack.name:
                self._tasks[task.id] = task
                if gets_traffic(task):
                    self._opened.add(task.id)
                # A task may start during the stack's removal.
                if self._is_counting:
                    self._traffic(task)
        return False

    def _traffic(self, task: Task) -> Traffic | None:
        pid = task.status.container.pid
        is_readable = pid and task.node_id == self._node_id and not is_terminal(task) and not _shares_host_network(task)
        with suppress(OSError, ValueError, KeyError):
            if is_readable and task.id not in self._counters:
                self._counters[task.id] = self._files.enter_context(open(f"/proc/{pid}/net/snmp", "rb", buffering=0))  # noqa: SIM115 - until `release`
            counters = self._counters[task.id]
            counters.seek(0)
            return Traffic.parse(counters.read().decode())
        return None

    async def _changed_volumes(self, since: float) -> list[str]:
        """Return the volumes that may have changed. Those of other nodes cannot be checked."""
        listed = (await self._session.agent.ListVolumes(ListVolumesRequest())).volumes
        local = {volume.name: volume.mountpoint for volume in listed if not volume.options}
        elsewhere = [task for task in self._tasks.values() if task.node_id not in ("", self._node_id)]
        changed = set(_volumes_of(task.spec for task in elsewhere))
        for name in set(_volumes_of(spec.task for spec in self._stack.services)) - changed:
            # The names of a template's volumes are not known here.
            if "{{" in name or (name in local and await asyncio.to_thread(has_changed, local[name], since)):
                changed.add(name)
        return sorted(changed)


def _volumes_of(specs: Iterable[TaskSpec]) -> Iterator[str]:
    """Yield the names of the writable volumes that Docker does not see."""
    for spec in specs:
        for mount in claims_of(spec).volumes.mounts:
            if not mount.read_only and not mount.volume_driver.options:
                yield mount.source
