"""A standalone container's dependencies on other containers: legacy links, and a shared PID namespace.

On the network `bridge`, a link is an /etc/hosts line and variables, generated at each start. Links on other networks
are DNS names (overlay/dns/resolver.py).
"""

import copy
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import structlog

from flota.rpc.errors import FailedPrecondition, NotFound
from flota.specs.containers.host_lines import written
from flota.specs.networks.network_options import BRIDGE
from flota.specs.task_states import task_name
from flota.v1.containers_pb2 import HostOptions, Link, PlainContainer
from flota.v1.objects_pb2 import Task
from flota.worker.standalone.bridges import Bridges
from flota.worker.standalone.network_connections import EditHosts

_log = structlog.get_logger("containers")

# As in Docker, these variables of the linked container are not passed on.
_PRIVATE = ("HOME", "PATH")


class Linked(NamedTuple):
    """The target container of a link, and its address on `bridge`."""

    task: Task
    address: str


def _host_line(link: Link, other: Linked) -> str:
    """The link's line of /etc/hosts."""
    names = (link.alias, other.task.spec.container.hostname or other.task.id[:12], task_name(other.task))
    return " ".join([other.address, *dict.fromkeys(names)])


def _with_line(hosts: str, alias: str, line: str) -> str:
    """Return /etc/hosts with the alias's line replaced by `line`, or removed if `line` is empty."""
    kept = [each for each in hosts.splitlines() if each.split()[1:2] != [alias]]
    return "".join(map(written, filter(None, [*kept, line])))


def _variables(own_name: str, link: Link, other: Linked) -> Iterator[str]:
    """ALIAS_NAME, ALIAS_PORT… for the exposed ports, and ALIAS_ENV_… for the other container's variables."""
    prefix = link.alias.upper().replace("-", "_")
    yield f"{prefix}_NAME=/{own_name}/{link.alias}"
    for position, (number, protocol) in enumerate(_ports(link.ports)):
        url, name = f"{protocol}://{other.address}:{number}", f"{prefix}_PORT_{number}_{protocol.upper()}"
        if not position:
            yield f"{prefix}_PORT={url}"
        yield from (
            f"{name}={url}",
            f"{name}_ADDR={other.address}",
            f"{name}_PORT={number}",
            f"{name}_PROTO={protocol}",
        )
    for entry in other.task.spec.container.env:
        if "=" in entry and entry.partition("=")[0] not in _PRIVATE:
            yield f"{prefix}_ENV_{entry}"


def _ports(exposed: Iterable[str]) -> list[tuple[int, str]]:
    parts = (port.partition("/") for port in exposed)
    return sorted({(int(number), protocol or "tcp") for number, _, protocol in parts if number.isdecimal()})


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
            task.spec.container.hosts.append(_host_line(link, other))
            task.spec.container.env[:0] = _variables(task_name(task), link, other)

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
                await self._set_line(link.alias, _host_line(link, other))

    async def _set_line(self, alias: str, line: str) -> None:
        try:
            if self._record.task.status.container.pid:
                await self._edit_hosts(lambda hosts: _with_line(hosts, alias, line))
        except OSError as error:
            _log.warning("cannot update a container's /etc/hosts", container=self._record.task.id, reason=str(error))

    def _linked(self) -> Iterator[tuple[Link, Linked]]:
        """Yield this container's links to containers that have an address on `bridge`."""
        for link in self._record.links:
            for place in self._bridges.attachments(link.container_id):
                if place.network_id == BRIDGE and (other := self._others(link.container_id)) is not None:
                    yield link, Linked(other, place.addresses[0].partition("/")[0])
