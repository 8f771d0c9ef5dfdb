"""The published ports that bypass the node's firewall, because they were published before release 0.11.0.

The managers list those of the swarm. The list is saved in RUN, for a worker that restarts while no manager answers.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import structlog

from flota.base.files import small_files
from flota.base.files.format_versions import Unreadable, message_bytes, parse_message
from flota.overlay.desired.port_map import Port, PortMap
from flota.overlay.desired.published_ports import NodePorts, port_of
from flota.overlay.firewall.denied_ports import Denial
from flota.overlay.firewall.port_set import ALL_PORTS, NO_PORTS, PortSet, union
from flota.overlay.ingress.host_ports import HostPorts
from flota.specs.networks.node_ports import MAX_BYPASSED_RANGES
from flota.v1.objects_pb2 import BypassedPorts, FirewallExemptions
from flota.v1.types_pb2 import PortConfig

_log = structlog.get_logger("overlay")
# The value is the name of the standalone container that has the port; empty for a port of the swarm.
Exempt = PortMap[Port, str]


class ExemptPorts:
    """The swarm's exemptions. Owned by the Publisher."""

    def __init__(self, run_directory: Path) -> None:
        self._path = run_directory / "firewall-exemptions"
        # None until the managers have sent the list.
        self.of_swarm: FirewallExemptions | None = None
        with suppress(OSError, Unreadable):
            self.of_swarm = parse_message(self._path.read_bytes(), FirewallExemptions, self._path)

    def replace(self, exemptions: FirewallExemptions | None) -> None:
        self.of_swarm = exemptions
        try:
            if exemptions is None:
                self._path.unlink(missing_ok=True)
            else:
                small_files.replace(self._path, message_bytes(exemptions))
        except OSError as error:
            _log.warning("cannot save the firewall exemptions for the next worker", reason=str(error))

    def with_containers(self, held: HostPorts) -> Exempt:
        """Return all exempt ports. A standalone container's own age decides about its ports."""
        exempt = Exempt()
        for ports in () if self.of_swarm is None else self.of_swarm.ports:
            exempt.put(_first_of(ports), ports.last - ports.first + 1, "")
        for first, length, (holder, *_) in held.runs():
            if holder.obeys_firewall:
                exempt.discard(first[:2], length)
            elif holder.container:
                exempt.put(first[:2], length, holder.container)
        return exempt


def without_exempt(ports: NodePorts, exempt: Exempt) -> NodePorts:
    """Return the ports about which the firewall decides."""
    rest = NodePorts(ports)
    for first, length, _ in ports.runs():
        for start, count, owner in exempt.within(first[:2], length):
            if owner is not None:
                rest.discard((*start, first[2]) if len(first) == 3 else start, count)
    return rest


def closed_and_bypassed(denials: Iterable[Denial], exempt: Exempt) -> tuple[list[BypassedPorts], list[BypassedPorts]]:
    """Split the denied ports into those that stay closed once they are published, and those that are open then."""
    closed: list[BypassedPorts] = []
    bypassed: list[BypassedPorts] = []
    for denial in denials:
        protocol, _ = port_of(PortConfig(protocol=denial.common.protocol))
        by_container = {"": NO_PORTS}
        for first, length, container in exempt.runs():
            if first[0] == protocol:
                span = PortSet.span(first[1], first[1] + length - 1)
                by_container[container] = by_container.get(container, NO_PORTS) | span
        closed += denial.reported(ALL_PORTS - union(by_container.values()))
        if denial.common.is_outgoing:
            # Such a chain is not meant for clients, and a port that bypasses the firewall has no copies.
            continue
        for container, ports in by_container.items():
            bypassed += denial.reported(ports - denial.closed_when_forwarded, container)
    return closed[:MAX_BYPASSED_RANGES], bypassed[:MAX_BYPASSED_RANGES]


def _first_of(ports: FirewallExemptions.Ports) -> Port:
    return port_of(PortConfig(protocol=ports.protocol, published_port=ports.first))
