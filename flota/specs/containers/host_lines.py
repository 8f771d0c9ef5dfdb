"""User-defined lines of a container's /etc/hosts (ContainerSpec.hosts: "ADDRESS NAME…")."""

from collections.abc import Iterable

# A placeholder for the address at which the container reaches its own node.
HOST_GATEWAY = "host-gateway"
# The sysctl that sets a container's domain name.
DOMAIN = "kernel.domainname"


def name_node(lines: Iterable[str]) -> bool:
    """Whether any line uses the `host-gateway` placeholder."""
    return any(line.split()[:1] == [HOST_GATEWAY] for line in lines)


def with_node(lines: Iterable[str], address: str) -> list[str]:
    """Return the lines with `host-gateway` replaced by the node's address."""
    return [f"{address} {line.split(maxsplit=1)[1]}" if line.split()[:1] == [HOST_GATEWAY] else line for line in lines]


def written(line: str) -> str:
    """Format a line for /etc/hosts. As in Docker, a tab follows the address."""
    words = line.split(maxsplit=1)
    return ("\t".join(words) if words and not words[0].startswith("#") else line) + "\n"
