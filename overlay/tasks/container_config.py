"""A container's network sandbox: its namespace, /etc/resolv.conf, /etc/hosts and host-mode ports."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from flota.overlay.dns.sockets import ADDRESS
from flota.overlay.dns.upstream import HostResolver
from flota.specs.containers.host_lines import DOMAIN, with_node
from flota.specs.networks.network_options import HOST
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import PortConfig

_HOSTS = Path("/etc/hosts")
_LOCALHOST = ("127.0.0.1 localhost", "::1 localhost ip6-localhost ip6-loopback")


@dataclass(frozen=True)
class Sandbox:
    """The result of `Network.attach`. The container joins `netns` (None: the node's namespace) and gets these files.

    `resolv_conf` is the content of /etc/resolv.conf. `hosts` are the lines of /etc/hosts ("ADDRESS NAME…"), with
    localhost first and ContainerSpec.hosts last. `ports` are the task's host-mode ports for its status, including
    automatically assigned port numbers.
    """

    netns: Path | None
    resolv_conf: str
    hosts: tuple[str, ...]
    ports: tuple[PortConfig, ...] = ()


def is_on_host(task: Task) -> bool:
    """Whether the task uses the network `host`, and so shares the node's network namespace."""
    return any(attachment.network_id == HOST for attachment in task.networks)


def host_sandbox(task: Task, node: HostResolver) -> Sandbox:
    """Return the sandbox of a task in the node's namespace. `node` holds the node's resolv.conf settings.

    The task's host-mode ports need no rules, because its program listens on them directly.
    """
    dns = task.spec.container.dns
    try:
        hosts: Sequence[str] = _HOSTS.read_text().splitlines()
    except OSError:
        hosts = _LOCALHOST
    ports = (port for port in task.endpoint.ports if port.publish_mode == PortConfig.PUBLISH_MODE_HOST)
    return Sandbox(
        netns=None,
        resolv_conf=_resolv_conf(
            dns.nameservers or node.nameservers, dns.search or node.search, dns.options or node.options
        ),
        hosts=(*hosts, *with_node(task.spec.container.hosts, "127.0.0.1")),
        ports=tuple(ports),
    )


def task_sandbox(
    task: Task, node: HostResolver, netns: Path, node_address: str, ports: Iterable[PortConfig]
) -> Sandbox:
    """Return the sandbox of a task that has its own namespace, which contains the overlay's DNS server."""
    dns = task.spec.container.dns
    options = list(dns.options or node.options)
    if not any(one.startswith("ndots:") for one in options):
        # Service names have no dot, and must be looked up as they are before any search domain is tried.
        options.append("ndots:0")
    hosts = list(_LOCALHOST)
    hostname = task.spec.container.hostname
    if hostname and "{{" not in hostname and task.networks and task.networks[0].addresses:
        domain = task.spec.container.sysctls.get(DOMAIN)
        full_name = f"{hostname}.{domain}" if domain else hostname
        names = " ".join(dict.fromkeys((full_name, hostname, hostname.partition(".")[0])))
        hosts += [f"{address.partition('/')[0]} {names}" for address in task.networks[0].addresses]
    return Sandbox(
        netns=netns,
        resolv_conf=_resolv_conf([ADDRESS], dns.search or node.search, options),
        hosts=(*hosts, *with_node(task.spec.container.hosts, node_address)),
        ports=tuple(ports),
    )


def _resolv_conf(nameservers: Iterable[str], search: Iterable[str], options: Iterable[str]) -> str:
    settings = {"search": " ".join(search), "options": " ".join(options)}
    lines = [f"nameserver {server}" for server in nameservers]
    lines += [f"{key} {value}" for key, value in settings.items() if value]
    return "".join(f"{line}\n" for line in lines)
