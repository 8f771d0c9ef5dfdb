"""Names, modes, ports and usage of services and tasks as the command line and the dashboard show them. Pure."""

from collections.abc import Iterable
from dataclasses import dataclass

from flota.specs.defaults import mode_of
from flota.specs.services.service_tasks import awaits_restart
from flota.specs.task_states import slot_name
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import PortConfig
lazy from flota.specs.docker_api.values import word
lazy from flota.v1.tasks_pb2 import TaskStats


def display_name(task: Task, no_resolve: bool = False) -> str:
    """Return web.3, or web.NODE-ID for a global service. `no_resolve` uses the service's ID instead of its name."""
    service = task.service_id if no_resolve else task.service_annotations.name or task.service_id
    return f"{service}.{slot_name(task.slot) or task.node_id}"


def waiting_note(task: Task) -> str:
    """Return why a task is not running yet.

    During a restart delay, the worker's status message ("prepared") is not used, because it would hide the crash.
    """
    if awaits_restart(task):
        return task.decisions[0].text if task.decisions else "the task before it has ended"
    return task.status.message


def address_text(port: PortConfig) -> str:
    """The node address on which a port is published; * for all."""
    address = port.host_address or port.interface
    return f"[{address}]" if ":" in address else address or "*"


def protocol_word(port: PortConfig) -> str:
    """tcp, udp or sctp"""
    return word(PortConfig.Protocol.Name(port.protocol), "PROTOCOL_")


def mode_words(service: Service) -> str:
    """replicated, global, replicated job or global job; unknown for a mode from a newer release"""
    return mode_of(service.spec).replace("_", " ")


@dataclass
class PortRange:
    """Consecutive published ports that map to consecutive target ports or to a single one."""

    protocol: str
    at: str
    published: tuple[int, int]
    target: tuple[int, int]

    def takes(self, port: PortConfig) -> bool:
        """Extend the range by `port` if it is the next one."""
        if (protocol_word(port), address_text(port)) != (self.protocol, self.at):
            return False
        if port.published_port != self.published[1] + 1:
            return False
        same = port.target_port == self.target[0] == self.target[1]
        following = port.target_port == self.target[1] + 1
        alone = self.published[0] == self.published[1]
        # The targets of a range are either consecutive or all the same.
        if not (same or (following and (alone or self.target[0] != self.target[1]))):
            return False
        self.published = self.published[0], port.published_port
        self.target = self.target[0], port.target_port
        return True

    def __str__(self) -> str:
        return f"{self.at}:{_span(*self.published)}->{_span(*self.target)}/{self.protocol}"


def _span(first: int, last: int) -> str:
    return f"{first}-{last}" if last > first else str(first)


def ports_text(ports: Iterable[PortConfig]) -> str:
    """Format the ports published through the ingress mesh, such as *:8080->80/tcp, *:3000-3005->3000-3005/tcp."""
    return ", ".join(map(str, port_ranges(ports)))


def port_ranges(ports: Iterable[PortConfig], mode: int = PortConfig.PUBLISH_MODE_INGRESS) -> list[PortRange]:
    """Return the ports that are published in this mode, with consecutive ones joined."""
    ranges: list[PortRange] = []
    for port in sorted(ports, key=lambda port: (protocol_word(port), port.published_port)):
        if port.publish_mode == mode and not (ranges and ranges[-1].takes(port)):
            published, target = port.published_port, port.target_port
            ranges.append(PortRange(protocol_word(port), address_text(port), (published, published), (target, target)))
    return ranges


def cpu_percent(before: TaskStats | None, now: TaskStats) -> float:
    """Return the CPU usage between two samples, in percent of one core. 0 without an earlier sample."""
    if before is None:
        return 0.0
    machine = now.cpu.machine - before.cpu.machine
    if machine <= 0 or now.cpu.total < before.cpu.total:
        return 0.0
    return 100 * (now.cpu.total - before.cpu.total) / machine * now.cpu.processors
