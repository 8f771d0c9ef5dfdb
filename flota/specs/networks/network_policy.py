"""The entries of a service's `allow_from`, and the senders that they match. Managers and nodes share this. Pure.

    SENDER[:PORT[-PORT][/tcp|udp|sctp]]

SENDER is a service's full name, `STACK_*` or `*`. Without a port all traffic is allowed; without a protocol, any.
"""

import re
from functools import lru_cache
from typing import NamedTuple

from flota.v1.specs_pb2 import ContainerSpec

FORM = "SERVICE, STACK_* or * is needed, optionally followed by :PORT[-PORT][/tcp|udp|sctp], such as api:5432"
_ENTRY = re.compile(
    r"(\*|[a-zA-Z0-9][a-zA-Z0-9_.-]{0,127}(?:_\*)?)(?::([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/(tcp|udp|sctp))?)?"
)


class Entry(NamedTuple):
    """`ports` has the first and the last port, or is None for all traffic. An empty `protocol` stands for any."""

    sender: str
    ports: tuple[int, int] | None
    protocol: str

    def matches(self, name: str, stack: str) -> bool:
        """Whether the entry matches the service `name` in `stack`, which is empty for a service outside of stacks.

        The stack's label decides, because `monitoring_test_web` may belong to `monitoring` or to `monitoring_test`.
        """
        if not self.sender.endswith("_*"):
            return self.sender in ("*", name)
        return stack == self.sender[:-2] if stack else name.startswith(self.sender[:-1])


def has_net_admin(container: ContainerSpec) -> bool:
    """Whether a container may change the addresses, routes and firewall rules of its namespace."""
    return container.privileged or adds_net_admin(container)


def adds_net_admin(container: ContainerSpec) -> bool:
    """Whether a container's added capabilities include NET_ADMIN."""
    added = {name.strip().upper().removeprefix("CAP_") for name in container.capability_add}
    return bool(added & {"ALL", "NET_ADMIN"})


@lru_cache(maxsize=4096)
def parse_entry(text: str) -> Entry | None:
    """Parse an `allow_from` entry. Return None if it is invalid."""
    if (found := _ENTRY.fullmatch(text)) is None:
        return None
    sender, first, last, protocol = found.groups("")
    if not first:
        return Entry(sender, None, "")
    ports = int(first), int(last or first)
    return Entry(sender, ports, protocol) if 1 <= ports[0] <= ports[1] <= 65535 else None
