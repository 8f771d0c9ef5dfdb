"""Decides whether the clients of a task can reach a socket that accepts only IPv6. Pure.

The reverse proxy connects by IPv4. A published port passes each client on by the client's own IP version, and other
tasks connect by the versions of the network that they share with the task.
"""

from collections.abc import Container

from flota.overlay.addresses import version_of
from flota.overlay.tasks.container_config import is_on_host
from flota.specs.networks.listening_ports import UDP
from flota.specs.networks.port_ranges import port_ranges
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import PortConfig


def is_reachable_by_ipv6(task: Task, port: int, ingress: Container[str]) -> bool:
    """Whether an IPv6-only socket on this port serves the task's clients. `ingress` has the ingress networks' ids."""
    dual_stack = {network.network_id for network in task.networks if 6 in map(version_of, network.addresses)}
    published = _published_at(task, port)
    if port in task.ipv4_ports and (not published or any(_admits(config, 4) for config in published)):
        return False
    if is_on_host(task) or any(network_id not in ingress for network_id in dual_stack):
        return True
    # A host-mode port may lead to an interface that only the node knows (egress.py).
    with_ipv6 = (config for config in published if dual_stack or config.publish_mode == PortConfig.PUBLISH_MODE_HOST)
    return any(_admits(config, 6) for config in with_ipv6)


def _published_at(task: Task, port: int) -> list[PortConfig]:
    """Return the first port of each published range that leads to this port of the task."""
    protocol = PortConfig.PROTOCOL_UDP if port >= UDP else PortConfig.PROTOCOL_TCP
    ranges = port_ranges(task.endpoint.spec)
    return [ports.first for ports in ranges if ports.first.protocol == protocol and port % UDP in ports.targets]


def _admits(config: PortConfig, version: int) -> bool:
    """Whether clients of an IP version can connect to a published port."""
    if config.host_address and version_of(config.host_address) != version:
        return False
    return not config.allow or version in map(version_of, config.allow)
