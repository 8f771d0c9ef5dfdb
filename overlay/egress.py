"""The way out for tasks without an IPv6 route, on a node whose own address or only default route is IPv6.

Such a task gets one more interface, on a network of this node alone. That network has only IPv6, carries the task's
default route and its host-mode ports, and masquerades like any other. Tasks on it cannot reach each other. Managers
and Docker's clients never hear of it.
"""

import copy
from collections.abc import Iterable, Iterator
from ipaddress import IPv6Network, ip_address
from itertools import count

from flota.overlay.addresses import EGRESS_ID, EGRESS_RANGE, version_of
from flota.overlay.attachments import InterfacePlan
from flota.overlay.kernel.own_addresses import ELSEWHERE, source_toward
from flota.overlay.vxlan.underlay import Underlay, versions
from flota.v1.network_options import BRIDGE, TOGETHER_OPTION
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import NetworkAttachment

_SUBNET = IPv6Network(EGRESS_RANGE)
# Addresses differ in their last four bytes only, so no two have the same MAC. The first two are the subnet's own and
# the gateway's.
_FIRST, _END = 2, 1 << 32

NETWORK = Network(id=EGRESS_ID, local=True)
NETWORK.spec.annotations.name, NETWORK.spec.driver.name, NETWORK.spec.ipv6_enabled = "IPv6 egress", BRIDGE, True
NETWORK.spec.driver.options[TOGETHER_OPTION] = "false"
NETWORK.ipam.add(subnet=str(_SUBNET), gateway=str(_SUBNET[1]))


def is_needed(plans: Iterable[InterfacePlan], underlay: Underlay) -> bool:
    """Whether a task with these interfaces leaves its node by IPv4 only, and the node depends on IPv6."""
    routes = {(version_of(gateway), one.lan is None) for one in plans for gateway in one.gateways}
    if routes != {(4, True)} or 6 not in versions(NETWORK, underlay):
        return False
    return version_of(underlay.address) == 6 or _routes_only_ipv6()


def _routes_only_ipv6() -> bool:
    # Some clouds give such machines a link-local IPv4 address, for their metadata service.
    source = source_toward(ELSEWHERE[4])
    return (not source or ip_address(source).is_link_local) and bool(source_toward(ELSEWHERE[6]))


def attachments(start: int) -> Iterator[NetworkAttachment]:
    """Every place on the network in turn, without end."""
    for number in count(start):
        address = _SUBNET[_FIRST + number % (_END - _FIRST)]
        yield NetworkAttachment(network_id=EGRESS_ID, addresses=[f"{address}/{_SUBNET.prefixlen}"])


def attachment_of(task: Task) -> NetworkAttachment | None:
    """The task's place on the network, if it has one."""
    return next((one for one in task.networks if one.network_id == EGRESS_ID), None)


def without(task: Task) -> Task:
    """The task with only the networks that it asked for."""
    if attachment_of(task) is None:
        return task
    asked = copy.deepcopy(task)
    del asked.networks[:]
    asked.networks.extend(one for one in task.networks if one.network_id != EGRESS_ID)
    return asked
