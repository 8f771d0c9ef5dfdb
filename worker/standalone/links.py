"""Docker's legacy links on the network `bridge`: /etc/hosts lines and variables, generated at each start. Pure.

Links on other networks are DNS names (overlay/dns/resolver.py).
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from flota.specs.containers.host_lines import written
from flota.specs.task_states import task_name
from flota.v1.containers_pb2 import Link
from flota.v1.objects_pb2 import Task

# As in Docker, these variables of the linked container are not passed on.
_PRIVATE = ("HOME", "PATH")


class Linked(NamedTuple):
    """The target container of a link, and its address on `bridge`."""

    task: Task
    address: str


def host_line(link: Link, other: Linked) -> str:
    """The link's line of /etc/hosts."""
    names = (link.alias, other.task.spec.container.hostname or other.task.id[:12], task_name(other.task))
    return " ".join([other.address, *dict.fromkeys(names)])


def with_line(hosts: str, alias: str, line: str) -> str:
    """Return /etc/hosts with the alias's line replaced by `line`, or removed if `line` is empty."""
    kept = [each for each in hosts.splitlines() if each.split()[1:2] != [alias]]
    return "".join(map(written, filter(None, [*kept, line])))


def variables(own_name: str, link: Link, other: Linked) -> Iterator[str]:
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
