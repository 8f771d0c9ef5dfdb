"""Outbound IPv6 for IPv4-only tasks, on a node whose own address or only default route is IPv6.

Such a task gets an extra interface on a node-local, IPv6-only network. That network carries the task's IPv6 default
route and its host-mode ports, and masquerades like any other. Tasks on it cannot reach each other. The network is
hidden from managers and Docker clients.
"""

import copy
from collections.abc import Iterable, Iterator
from ipaddress import IPv6Network, ip_address
from itertools import count

from flota.overlay.addresses import EGRESS_ID, EGRESS_RANGE, version_of
from flota.overlay.desired.underlay import Underlay, versions
from flota.overlay.kernel.own_addresses import ELSEWHERE, source_toward
from flota.overlay.tasks.interfaces import InterfacePlan
from flota.specs.networks.network_options import BRIDGE, TOGETHER_OPTION
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import NetworkAttachment

_SUBNET = IPv6Network(EGRESS_RANGE)
# Addresses differ only in their last four bytes, so that their MACs are unique. Numbers 0 and 1 are the subnet address
# and the gateway.
_FIRST, _END = 2, 1 << 32

NETWORK = Network(id=EGRESS_ID, local=True)
NETWORK.spec.annotations.name, NETWORK.spec.driver.name, NETWORK.spec.ipv6_enabled = "IPv6 egress", BRIDGE, True
NETWORK.spec.driver.options[TOGETHER_OPTION] = "false"
NETWORK.ipam.add(subnet=str(_SUBNET), gateway=str(_SUBNET[1]))


def is_needed(plans: Iterable[InterfacePlan], underlay: Underlay) -> bool:
    """Whether a task with these interfaces has only an IPv4 default route, while the node depends on IPv6."""
    routes = {(version_of(gateway), one.lan is None) for one in plans for gateway in one.gateways}
    if routes != {(4, True)} or 6 not in versions(NETWORK, underlay):
        return False
    return version_of(underlay.address) == 6 or _routes_only_ipv6()


def _routes_only_ipv6() -> bool:
    # Some clouds give IPv6-only machines a link-local IPv4 address for the metadata service.
    source = source_toward(ELSEWHERE[4])
    return (not source or ip_address(source).is_link_local) and bool(source_toward(ELSEWHERE[6]))


def attachments(start: int) -> Iterator[NetworkAttachment]:
    """Yield an attachment for every address of the network, cycling endlessly."""
    for number in count(start):
        address = _SUBNET[_FIRST + number % (_END - _FIRST)]
        yield NetworkAttachment(network_id=EGRESS_ID, addresses=[f"{address}/{_SUBNET.prefixlen}"])


def attachment_of(task: Task) -> NetworkAttachment | None:
    """Return the task's attachment to the egress network, or None."""
    return next((one for one in task.networks if one.network_id == EGRESS_ID), None)


def without(task: Task) -> Task:
    """Return the task without its attachment to the egress network."""
    if attachment_of(task) is None:
        return task
    asked = copy.deepcopy(task)
    del asked.networks[:]
    asked.networks.extend(one for one in task.networks if one.network_id != EGRESS_ID)
    return asked
