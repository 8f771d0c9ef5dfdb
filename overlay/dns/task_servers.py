"""The DNS servers of this node's tasks, one in each task's namespace."""

import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random

from flota.overlay.addresses import task_namespace
from flota.overlay.desired.assignments import Model
from flota.overlay.dns.resolver import Resolver, links_of
from flota.overlay.dns.saved_names import SavedNames
from flota.overlay.dns.server import RouteToStarting, Server
from flota.overlay.dns.sockets import ADDRESS, Sockets
from flota.overlay.dns.upstream import HostConfiguration, Open, Upstream, make_socket
from flota.overlay.kernel.threads import NamespaceThreads
from flota.specs.task_states import is_canary, is_replica
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.objects_pb2 import Task


class TaskServers:
    """The servers by task id. They share one resolver, and the node's upstream servers unless a task has its own.

    Until `model` is complete, they answer from the names that the last worker saved.
    """

    def __init__(self, run_directory: Path, model: Model, threads: NamespaceThreads, host: HostConfiguration) -> None:
        self.host = host
        # None in a process that does not own the tasks' rules.
        self.route_to_starting: RouteToStarting | None = None
        self._run_directory = run_directory
        self._threads = threads
        self._model = model
        self._saved = SavedNames(run_directory)
        self.resolver = Resolver(self._saved.load(), Random())
        self._saved_networks = set(self.resolver.model.networks)
        self._upstream = Upstream()
        self._servers: dict[str, Server] = {}

    def __getitem__(self, task_id: str) -> Server:
        return self._servers[task_id]

    def __iter__(self) -> Iterator[Server]:
        return iter(self._servers.values())

    def has_saved_names(self, task: Task) -> bool:
        """Whether the last worker saved all names that the task sees. If not, a server would deny that they exist."""
        return self._saved_networks.issuperset(attachment.network_id for attachment in task.networks)

    def follow(self, changes: Sequence[AssignmentChange], complete: bool) -> None:
        """Serve and save the changes that have just been applied to the model."""
        if complete:
            self.resolver.use(self._model)
        elif not self._model.complete:
            self.resolver.model.apply(changes, complete=False)
        if self.resolver.model.complete:
            self._saved.save(self.resolver.model, changes, complete)

    def resume(self, task: Task, sockets: Sockets) -> None:
        """Like `start`, for a task of an earlier worker. Its own name resolves as before, from the first query on."""
        if is_replica(task) or is_canary(task):
            self.resolver.add_own_name(task, is_checked=False)
        self.start(task, sockets)

    def start(self, task: Task, sockets: Sockets) -> None:
        """Answer the task's queries on these sockets."""
        # The server must not forward queries to itself.
        nameservers = [one for one in task.spec.container.dns.nameservers if one != ADDRESS]
        # A standalone container's custom name servers must not be reported as the node's name servers.
        owner = task.service_id or task.id
        server = self._servers[task.id] = Server(
            sockets,
            networks=[attachment.network_id for attachment in task.networks],
            nameservers=nameservers,
            resolver=self.resolver,
            upstream=Upstream(self._opener(task.id), service_id=owner) if nameservers else self._upstream,
            host=self.host,
        )
        server.links, server.task_id = links_of(task), task.id
        server.route_to_starting = self.route_to_starting

    async def stop(self, task_id: str) -> None:
        """Close a task's server, if it has one."""
        self.resolver.remove_own_name(task_id)
        if (server := self._servers.pop(task_id, None)) is not None:
            await server.close()

    async def stop_all(self) -> None:
        for task_id in list(self._servers):
            await self.stop(task_id)

    def _opener(self, task_id: str) -> Open:
        """Return a socket factory for a task's namespace, because its name servers may be on its networks."""

        async def opened(family: int, kind: int) -> socket.socket:
            namespace = task_namespace(self._run_directory, task_id)
            return await self._threads.inside(namespace, lambda: make_socket(family, kind))

        return opened
