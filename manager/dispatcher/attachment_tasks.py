"""Attachment tasks, which connect standalone containers to attachable networks. They run nothing.

They work like SwarmKit's network attachment tasks. The task is on the requesting node, gets addresses from the
allocator, and is a peer for all nodes on the network. It terminates when its node reports that.
"""

import copy
import ipaddress

from flota.manager.clocks.clock import timestamp
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.specs.ids import new_id
from flota.specs.messages.error_reasons import Reason
from flota.specs.task_states import is_terminal
from flota.v1.dispatcher_pb2 import AttachNetworkRequest
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import TaskState


def take_place(tx: Transaction, request: AttachNetworkRequest, node_id: str, now: float) -> Task:
    """Create an attachment task in `tx`. Raises NotFound, FailedPrecondition, InvalidArgument."""
    asked = request.attachment
    network = tx.networks.get(asked.target) or tx.networks.by_name(asked.target)
    if network is None:
        raise NotFound.of("network", asked.target)
    if not network.spec.attachable:
        name = network.spec.annotations.name
        raise FailedPrecondition(
            f"Could not attach to network {name}: network {name} not manually attachable",
            reason=Reason.ATTACHMENT_REFUSED,
        )
    tx.require(network)
    for address in asked.addresses:
        _check_address(tx, network, address)
    task = Task(id=new_id(), node_id=node_id, desired_state=TaskState.TASK_STATE_RUNNING)
    task.service_annotations.name = request.container_name
    task.kind, task.attachment_of = Task.KIND_NETWORK_ATTACHMENT, request.container_id
    attachment = copy.deepcopy(asked)
    attachment.target = network.id
    task.spec.networks.append(attachment)
    task.status.timestamp.CopyFrom(timestamp(now))
    task.status.message = "created"
    tx.create(task)
    return task


def _check_address(tx: Transaction, network: Network, address: str) -> None:
    """Refuse a requested address that is not free. The allocator would never assign it, and the caller would hang.

    Raises InvalidArgument, FailedPrecondition.
    """
    subnets = [ipaddress.ip_network(config.subnet) for config in network.ipam]
    try:
        parsed = ipaddress.ip_address(address.partition("/")[0])
    except ValueError:
        raise InvalidArgument(f"Invalid address {address}: an address such as 10.0.1.5 is needed") from None
    if not any(parsed in subnet for subnet in subnets):
        known = ", ".join(map(str, subnets))
        raise InvalidArgument(
            f"Invalid address {address}: It does not belong to any of this network's subnets ({known})"
        )
    taken = {text for config in network.ipam for text in (config.gateway, *config.reserved.values())}
    for task in tx.tasks.by("network", network.id):
        if not is_terminal(task):
            taken |= {one for each in task.networks if each.network_id == network.id for one in each.addresses}
    for service in tx.services:
        taken |= {one.address for one in service.endpoint.virtual_ips if one.network_id == network.id}
        taken |= {text for one in service.slot_addresses if one.network_id == network.id for text in one.addresses}
    if str(parsed) in {one.partition("/")[0] for one in taken}:
        raise FailedPrecondition("Address already in use", reason=Reason.ATTACHMENT_REFUSED)
