"""Reads and shortens the list of the ports that bypass the nodes' firewalls since an upgrade. Pure."""

from collections.abc import Iterator

from flota.specs.access.ownership import STACK
from flota.v1.objects_pb2 import FirewallExemptions
from flota.v1.specs_pb2 import ServiceSpec

Ports = FirewallExemptions.Ports
# The owner of the reverse proxy's ports.
PROXY = ""


def owner_of(spec: ServiceSpec) -> str:
    return spec.annotations.labels.get(STACK, spec.annotations.name)


def exempt_owners(exemptions: FirewallExemptions, protocol: int, numbers: range) -> set[str]:
    """Return the owners for whom any of these ports is exempt."""
    alike = (one for one in exemptions.ports if one.protocol == protocol)
    return {one.owner for one in alike if one.first < numbers.stop and numbers.start <= one.last}


def end_exemption(exemptions: FirewallExemptions, ended: Ports) -> None:
    """Remove these ports, whatever their owner."""
    rest = [part for one in exemptions.ports for part in _without(one, ended)]
    del exemptions.ports[:]
    exemptions.ports.extend(rest)


def _without(ports: Ports, ended: Ports) -> Iterator[Ports]:
    spans = [(ports.first, ports.last)]
    if ports.protocol == ended.protocol and ended.first <= ended.last:
        spans = [(ports.first, min(ports.last, ended.first - 1)), (max(ports.first, ended.last + 1), ports.last)]
    for first, last in spans:
        if first <= last:
            yield Ports(protocol=ports.protocol, first=first, last=last, owner=ports.owner)
