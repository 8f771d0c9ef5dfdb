"""A standalone container's dependencies on other containers: legacy links, and a shared PID namespace."""

import copy
from collections.abc import Callable, Iterator

import structlog

from flota.rpc.errors import FailedPrecondition, NotFound
from flota.specs.networks.network_options import BRIDGE
from flota.specs.task_states import task_name
from flota.v1.containers_pb2 import HostOptions, Link, PlainContainer
from flota.v1.objects_pb2 import Task
from flota.worker.standalone import links
from flota.worker.standalone.bridges import Bridges
from flota.worker.standalone.network_connections import EditHosts

_log = structlog.get_logger("containers")


class Neighbours:
    """Resolves one container's links and shared PID namespace. Call all methods on the event loop."""

    def __init__(
        self,
        record: PlainContainer,
        others: Callable[[str], Task | None],
        bridges: Bridges,
        save: Callable[[], None],
        edit_hosts: EditHosts,
    ) -> None:
        """`others` finds the node's containers by ID, and `save` persists the record."""
        self._record = record
        self._others = others
        self._bridges = bridges
        self._save = save
        self._edit_hosts = edit_hosts

    def require_running(self) -> None:
        """Require that all linked containers are running, ignoring removed ones. Raises FailedPrecondition."""
        for link in self._record.links:
            if (other := self._others(link.container_id)) is not None and not other.status.container.pid:
                own = f"/{task_name(self._record.task)}/{link.alias}"
                raise FailedPrecondition(f"Cannot link to a non running container: /{task_name(other)} AS {own}")

    def add_links(self, task: Task) -> None:
        """Add the links' /etc/hosts lines and variables to `task`. The task's own variables take precedence."""
        for link, other in self._linked():
            task.spec.container.hosts.append(links.host_line(link, other))
            task.spec.container.env[:0] = links.variables(task_name(task), link, other)

    def options(self) -> HostOptions:
        """Return the host options for the container's next run. Raises FailedPrecondition."""
        options = copy.deepcopy(self._record.options)
        options.ClearField("pid_namespace_path")
        if owner := options.pid_namespace_of:
            other = self._others(owner)
            if other is None or not other.status.container.pid:
                raise FailedPrecondition(f"cannot join the PID namespace of a non running container: {owner}")
            options.pid_namespace_path = f"/proc/{other.status.container.pid}/ns/pid"
        return options

    async def unlink(self, alias: str) -> None:
        """Remove a link. Raises NotFound."""
        link = next((one for one in self._record.links if one.alias == alias), None)
        if link is None:
            raise NotFound(f"No such container: {task_name(self._record.task)}/{alias}")
        self._record.links.remove(link)
        self._save()
        await self._set_line(alias, "")

    async def follow(self, container_id: str) -> None:
        """Update the links to a container that has just started, because its address may have changed."""
        for link, other in list(self._linked()):
            if link.container_id == container_id:
                await self._set_line(link.alias, links.host_line(link, other))

    async def _set_line(self, alias: str, line: str) -> None:
        try:
            if self._record.task.status.container.pid:
                await self._edit_hosts(lambda hosts: links.with_line(hosts, alias, line))
        except OSError as error:
            _log.warning("cannot update a container's /etc/hosts", container=self._record.task.id, reason=str(error))

    def _linked(self) -> Iterator[tuple[Link, links.Linked]]:
        """Yield this container's links to containers that have an address on `bridge`."""
        for link in self._record.links:
            for place in self._bridges.attachments(link.container_id):
                if place.network_id == BRIDGE and (other := self._others(link.container_id)) is not None:
                    yield link, links.Linked(other, place.addresses[0].partition("/")[0])
