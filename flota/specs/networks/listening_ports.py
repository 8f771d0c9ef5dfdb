"""The ports on which a task listens, or should listen, as sets of numbers. Pure.

A TCP port is its own number, and a UDP port is its number plus UDP. The same rules of readiness thus apply to both.
"""

from collections.abc import Collection

from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import ContainerStatus, PortConfig

UDP = 1 << 16
# Linux's default `ip_local_port_range`, from which a program gets a port when it binds to port 0.
EPHEMERAL_PORTS = range(32768, 61000)
# Seconds to wait for ports. LONG_TIMEOUT applies while none of the served ports is open, and to a quorum's members.
SHORT_TIMEOUT, LONG_TIMEOUT = 60.0, 300.0
_MAX_NAMED_PORTS = 4


def exposed_ports(task: Task) -> set[int]:
    """The task's published and routed ports, except ranges of UDP ports."""
    if task.target_ports:
        # A protobuf map's own `items` is several times slower.
        targets = dict(task.target_ports).items()
        tcp = {port for key, port in targets if key.startswith("tcp ")}
        udp = {port + UDP for key, port in targets if key.startswith("udp ")}
        return tcp | without_ranges(udp) if udp else tcp
    # Releases before 0.5.0 set no `target_ports`.
    published = (port for port in task.endpoint.spec.ports if port.protocol == PortConfig.PROTOCOL_TCP)
    return {*task.routed_ports, *(port.target_port for port in published)}


def reported_ports(container: ContainerStatus) -> set[int]:
    """The ports on which a task last listened."""
    return {*container.listening_ports, *(port + UDP for port in container.listening_udp_ports)}


def has_open_target(task: Task) -> bool:
    """Whether the task has listened on one of its published or routed ports."""
    reported = reported_ports(task.status.container)
    return bool(reported) and not exposed_ports(task).isdisjoint(reported)


def retargeted(ports: set[int], old_targets: set[int], new_targets: set[int]) -> set[int]:
    """Replace the target ports among `ports` that a change has dropped by those that it has added."""
    dropped, added = (old_targets - new_targets) & ports, new_targets - old_targets
    if tcp_ports(ports):
        added = set(tcp_ports(added))
    return (ports - dropped) | added if dropped else ports


def set_reported_ports(container: ContainerStatus, ports: Collection[int]) -> None:
    container.listening_ports[:] = tcp_ports(ports)
    container.listening_udp_ports[:] = sorted(port - UDP for port in ports if port >= UDP)


def tcp_ports(ports: Collection[int]) -> list[int]:
    return sorted(port for port in ports if port < UDP)


def port_name(port: int) -> str:
    return str(port) if port < UDP else f"{port - UDP}/udp"


def ports_in_words(ports: Collection[int]) -> str:
    """Return `port 80` or `ports 80, 53/udp`. A long list is cut short."""
    named = ", ".join(map(port_name, sorted(ports)[:_MAX_NAMED_PORTS])) + ", …" * (len(ports) > _MAX_NAMED_PORTS)
    return f"port{'s' * (len(ports) > 1)} {named}"


def without_ranges(ports: Collection[int]) -> set[int]:
    """Return the ports that are not among three consecutive ones, which FTP servers and others open on demand."""
    numbers = set(ports)
    ends = {port for port in numbers if port - 1 not in numbers or port + 1 not in numbers}
    return {port for port in ends if not {port - 2, port - 1} <= numbers and not {port + 1, port + 2} <= numbers}
