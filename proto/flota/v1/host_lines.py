"""Lines of /etc/hosts that people give containers (ContainerSpec.hosts: "ADDRESS NAME…")."""

from collections.abc import Iterable

# In the place of an address: that at which the container reaches its own node.
HOST_GATEWAY = "host-gateway"
# The kernel parameter that is a container's own domain.
DOMAIN = "kernel.domainname"


def name_node(lines: Iterable[str]) -> bool:
    """Whether one of them needs to know the node's address."""
    return any(line.split()[:1] == [HOST_GATEWAY] for line in lines)


def with_node(lines: Iterable[str], address: str) -> list[str]:
    """The lines, with the node's address where it is meant."""
    return [f"{address} {line.split(maxsplit=1)[1]}" if line.split()[:1] == [HOST_GATEWAY] else line for line in lines]


def written(line: str) -> str:
    """A line for the file; as in Docker, a tab follows the address."""
    words = line.split(maxsplit=1)
    return ("\t".join(words) if words and not words[0].startswith("#") else line) + "\n"
