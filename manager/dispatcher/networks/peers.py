"""Builds the NetworkPeer and NetworkService messages that describe tasks and services to other nodes. Pure."""

import copy
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from flota.manager.dispatcher.networks.node_macs import NodeMacs
from flota.manager.reports.confirmations import is_asked
from flota.specs.access.ownership import STACK
from flota.specs.networks.listening_ports import exposed_ports, reported_ports, tcp_ports, without_ranges
from flota.specs.networks.network_options import PREDEFINED
from flota.specs.networks.packet_filters import can_filter
from flota.specs.networks.policy import enforced_allow_from
from flota.specs.networks.port_conflicts import defers_ports
from flota.specs.networks.port_ranges import first_ports
from flota.specs.networks.target_ports import peer_target_ports
from flota.specs.rollout.lifecycle import Phase, awaits_ports, classify
from flota.specs.services.replicas import has_one_replica
from flota.specs.services.task_templates import expand
from flota.specs.task_states import is_canary, is_presumed_lost, is_replica, task_name
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkPeer, NetworkService
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeState, PortConfig, TaskState, TunnelKey


def is_starting(task: Task) -> bool:
    """Whether the task should run but is not ready. Clustered applications need such peers to become healthy."""
    is_to_run = TaskState.TASK_STATE_READY < task.desired_state <= TaskState.TASK_STATE_COMPLETE
    return is_to_run and is_replica(task) and classify(task) is not Phase.READY


def as_sent(task: Task) -> Task:
    """Return the task as it is sent to its worker. A presumed-lost task is neither stopped nor started."""
    if is_asked(task):
        # Request the confirmation through `set_aside`: workers confirm every task that has this field.
        sent = copy.deepcopy(task)
        sent.set_aside.only_asks = True
        return sent
    if not is_presumed_lost(task):
        return task
    sent = copy.deepcopy(task)
    started = task.status.state >= TaskState.TASK_STATE_STARTING
    sent.desired_state = task.set_aside.desired_state if started else TaskState.TASK_STATE_READY
    return sent


class Endpoint(NamedTuple):
    """A node's endpoint on all networks: its VXLAN address, its WireGuard keys and its MAC suffix."""

    vtep: str
    keys: tuple[TunnelKey, ...] = ()
    mac_suffix: int = 0


def endpoint_of(node: Node, vtep: str, macs: NodeMacs) -> Endpoint:
    return Endpoint(vtep, tuple(node.description.tunnel_keys), macs.suffix_of(node.id))


def peers_of(
    task: Task, node: Node | None, ready: bool, endpoint: Endpoint, is_encrypted: Callable[[str], bool]
) -> Iterator[NetworkPeer]:
    """Yield the task's peer entry for each of its networks. `is_encrypted` takes a network id."""
    name, hostname = task_name(task), expand(task.spec.container.hostname, task, node)
    is_reachable = node is not None and node.status.state != NodeState.NODE_STATE_DOWN
    starting = awaits_ports(task) if ready else is_starting(task) and is_reachable
    for attachment in task.networks:
        if attachment.addresses:
            yield NetworkPeer(
                network_id=attachment.network_id,
                task_id=task.id,
                task_name=name,
                service_id=task.service_id,
                service_name=task.service_annotations.name,
                slot=task.slot,
                aliases=attachment.aliases,
                addresses=attachment.addresses,
                node_id=task.node_id,
                vtep=endpoint.vtep,
                node_mac_suffix=endpoint.mac_suffix,
                ready=ready and is_replica(task),
                canary=ready and is_canary(task),
                starting=starting,
                node_down=node is not None and node.status.state == NodeState.NODE_STATE_DOWN,
                hostname=hostname,
                stack=task.service_annotations.labels.get(STACK, ""),
                tunnel_keys=endpoint.keys if is_encrypted(attachment.network_id) else (),
            )


def set_ingress_ports(peer: NetworkPeer, task: Task) -> None:
    """Add the target ports to a peer on the ingress network. A task that has opened none of them gets no traffic."""
    peer.target_ports.update(peer_target_ports(task))
    if peer.ready and awaits_ports(task):
        targets = exposed_ports(task)
        # Workers may not report UDP ports, or all ports of a range.
        known = without_ranges(tcp_ports(targets)) | targets.intersection(task.awaited_ports)
        peer.closed_ports[:] = sorted(known - reported_ports(task.status.container))
        peer.ready = len(peer.closed_ports) < len(targets)


def node_peer(network_id: str, node_id: str, endpoint: Endpoint, is_encrypted: Callable[[str], bool]) -> NetworkPeer:
    """Return the peer entry of a node that serves published ports.

    It has no addresses, and the node's id as task id.
    """
    keys = endpoint.keys if is_encrypted(network_id) else ()
    return NetworkPeer(
        network_id=network_id,
        task_id=node_id,
        node_id=node_id,
        vtep=endpoint.vtep,
        node_mac_suffix=endpoint.mac_suffix,
        tunnel_keys=keys,
    )


def publishes(service: Service) -> bool:
    """Whether the service is reached through the ingress network, by an allocated port or by a route."""
    return bool(service.spec.routes) or any(
        port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS for port in first_ports(service.endpoint)
    )


def services_of(service: Service, ingress: str) -> Iterator[NetworkService]:
    """Yield the service's entry for each of its networks, with its virtual address (none for dnsrr and macvlan).

    If it publishes ports, also yield an entry without an address for the network `ingress` ("" = none exists).
    """
    if not service.HasField("endpoint"):
        return
    endpoint = service.endpoint
    aliases = {attachment.target: attachment.aliases for attachment in service.spec.task.networks}
    networks = dict.fromkeys(vip.network_id for vip in endpoint.virtual_ips)
    networks |= dict.fromkeys(one for one in aliases if one not in PREDEFINED)
    if ingress and publishes(service):
        networks[ingress] = None
    sleep_after = service.spec.sleep_after if service.spec.HasField("sleep_after") else None
    # During an update some tasks still have the previous spec.
    answers_probes = not any(can_filter(spec.task.container) for spec in (service.spec, service.previous_spec))
    for network_id in networks:
        addresses = [vip.address for vip in endpoint.virtual_ips if vip.network_id == network_id]
        yield NetworkService(
            network_id=network_id,
            service_id=service.id,
            service_name=service.spec.annotations.name,
            aliases=aliases.get(network_id, ()),
            virtual_ip=next((address for address in addresses if ":" not in address), ""),
            virtual_ipv6=next((address for address in addresses if ":" in address), ""),
            ports=() if defers_ports(service) else endpoint.ports,
            mode=endpoint.spec.mode,
            balance=service.spec.balance,
            routes=service.spec.routes if network_id == ingress else (),
            sleep_after=sleep_after if network_id == ingress else None,
            measured=network_id == ingress and bool(service.spec.autoscale.target_requests or service.gate.stage),
            canary_percent=service.gate.percent if network_id == ingress else 0,
            answers_probes=answers_probes,
            single_replica=network_id != ingress and has_one_replica(service.spec),
            stack=service.spec.annotations.labels.get(STACK, ""),
            allow_from=enforced_allow_from(service),
            name_claims=_claims(service, network_id, aliases[network_id]) if network_id in aliases else None,
        )


def _claims(service: Service, network_id: str, aliases: Iterable[str]) -> dict[str, int]:
    """See NetworkService.name_claims."""
    names = {name.lower(): name for name in (service.spec.annotations.name, *aliases)}
    names[""] = service.spec.task.container.hostname
    return {key: service.name_claims.get(f"{network_id}/{name.lower()}", 0) for key, name in names.items()}


def without_restricted_ports(change: AssignmentChange) -> AssignmentChange:
    """Remove the ports with `allow` from a service, for a node that would ignore it and open them to everyone."""
    if not any(port.allow for port in first_ports(change.service)):
        return change
    without = copy.deepcopy(change)
    del without.service.ports[:]
    without.service.ports.extend(port for port in change.service.ports if not port.allow)
    return without
