"""Create and remove networks, inside a transaction. The allocator assigns subnets and VXLAN identifiers afterwards."""

import ipaddress
from collections.abc import Iterable

from flota.manager.access.fields import admin_fields
from flota.manager.access.permissions import (
    adopt,
    check_annotations_change,
    check_stack,
    is_admin,
    needs_role,
    stack_of,
)
from flota.manager.operations.in_use import check_unused, uses_of
from flota.manager.operations.lookup import find
from flota.manager.operations.operation import Operation
from flota.manager.operations.rules import check_network
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from flota.specs.access.dashboard import host_of
from flota.specs.access.ownership import STACK
from flota.specs.networks.network_options import DEFAULT_NETWORK, PARENT_OPTION, apply_default, is_in_lan
from flota.specs.networks.small_mtu import keep_ipv6
from flota.specs.networks.subnets import subnets_of
from flota.specs.task_states import is_terminal, task_name
from flota.v1.objects_pb2 import Network, Task
from flota.v1.specs_pb2 import NetworkSpec, ServiceSpec
from flota.v1.types_pb2 import Annotations, NodeState, TaskState


def create_network(tx: Transaction, op: Operation, spec: NetworkSpec, id: str = "") -> Network:
    """A new network. If `id` exists, this is a retry and nothing changes.

    Raises InvalidArgument, PermissionDenied, AlreadyExists, Unsupported.
    """
    if id and (existing := tx.networks.get(id)) is not None:
        return existing
    op.record("CreateNetwork", spec.annotations.name)
    return _create(tx, op, spec, id)


def join_own_network(tx: Transaction, op: Operation, spec: ServiceSpec, before: ServiceSpec | None) -> None:
    """Attach a service that names no network to STACK_default, which is created if necessary.

    A service that is on the swarm's default network stays there. Raises like `create_network`.
    """
    shared = tx.networks.by_name(DEFAULT_NETWORK)
    if before is not None and shared is not None and any(one.target == shared.id for one in before.task.networks):
        return
    stack = stack_of(spec.annotations)
    check_stack(op.caller_in(tx), stack, f"the service {spec.annotations.name}")
    own = tx.networks.by_name(f"{stack}_default")
    if own is None or stack_of(own.spec.annotations) != stack:
        # Another new service of the stack may be creating it too.
        op.serialize()
        own = _create(tx, op, NetworkSpec(annotations=Annotations(name=f"{stack}_default", labels={STACK: stack})))
    spec.task.networks.add(target=own.id)


def _create(tx: Transaction, op: Operation, spec: NetworkSpec, id: str = "") -> Network:
    name = spec.annotations.name
    check_network(spec)
    network = Network(id=id or op.new_id(), spec=spec)
    network.spec.driver.name = spec.driver.name or "overlay"
    if (cluster := tx.cluster) is not None:
        apply_default(network.spec, cluster.spec)
        if spec.ipv6_enabled:
            keep_ipv6(network, cluster, list(tx.nodes))
    caller = op.caller_in(tx)
    adopt(caller, "network", network.spec.annotations)
    check_annotations_change(tx, caller, "network", network.spec.annotations, None)
    _check_role(caller, network.spec)
    if (holder := tx.networks.by_name(name)) is not None:
        raise AlreadyExists.of("network", name, holder.id)
    _check_single_ingress(spec, tx.networks)
    _check_no_overlap(spec, tx.networks)
    if is_in_lan(spec):
        _check_parent(spec, tx.networks)
    tx.create(network)
    return network


def remove_network(tx: Transaction, op: Operation, reference: str) -> None:
    """Remove a network that nothing uses. Raises NotFound, PermissionDenied, FailedPrecondition (names its users)."""
    network = find(tx.networks, "network", reference)
    name = network.spec.annotations.name
    op.record("RemoveNetwork", name)
    if name == DEFAULT_NETWORK:
        raise FailedPrecondition(f"network {name} is the default network: it cannot be removed")
    caller = op.caller_in(tx)
    check_stack(caller, stack_of(network.spec.annotations), f"the network {name}")
    _check_role(caller, network.spec)
    if network.spec.ingress and any(map(host_of, tx.clusters)):
        raise FailedPrecondition(f"network {name} is in use by the dashboard's route: flota dashboard --route ''")
    check_unused("network", name, network.id, uses_of(tx, network), op.claims)
    tasks = [task for task in tx.tasks.by("network", network.id) if _holds_networks(tx, task)]
    if tasks:
        count = "1 task that has" if len(tasks) == 1 else f"{len(tasks)} tasks that have"
        raise FailedPrecondition(
            f"network {name} is in use by {count} not stopped yet, for example {task_name(tasks[0])}"
        )
    tx.remove(network)


def _holds_networks(tx: Transaction, task: Task) -> bool:
    """Whether the task still counts as using its networks.

    An unwanted task on a down node does not count. The node cannot report on the task, and stops it on reconnecting.
    """
    node = tx.nodes.get(task.node_id)
    is_down = node is not None and node.status.state == NodeState.NODE_STATE_DOWN
    is_unwanted = task.desired_state > TaskState.TASK_STATE_COMPLETE
    is_abandoned = is_down and bool(task.service_id) and (is_unwanted or tx.services.get(task.service_id) is None)
    return not is_terminal(task) and not is_abandoned


def _check_role(caller: Caller, spec: NetworkSpec) -> None:
    """Raise PermissionDenied if a non-admin creates or removes a network that gives access to the nodes."""
    if is_admin(caller):
        return
    if spec.driver.name not in ("", "overlay"):
        raise needs_role(caller, f"a network with the driver {spec.driver.name}")
    if spec.ingress:
        raise needs_role(caller, "the ingress network")
    for field in admin_fields(spec):
        raise needs_role(caller, field)


def _check_single_ingress(spec: NetworkSpec, networks: Iterable[Network]) -> None:
    """Raise AlreadyExists for a second ingress network."""
    existing = next((network for network in networks if network.spec.ingress), None) if spec.ingress else None
    if existing is not None:
        raise AlreadyExists(
            f"network {existing.spec.annotations.name} is the ingress network already, and there can be only one: "
            "remove it first"
        )


def _check_parent(spec: NetworkSpec, networks: Iterable[Network]) -> None:
    """Raise AlreadyExists if the parent device has a network with another driver, which the kernel forbids."""
    parent = spec.driver.options[PARENT_OPTION]
    for network in networks:
        driver = network.spec.driver
        if is_in_lan(network.spec) and driver.options[PARENT_OPTION] == parent and driver.name != spec.driver.name:
            raise AlreadyExists(
                f"the device {parent} has the {driver.name} network {network.spec.annotations.name}: it cannot have "
                f"one of the driver {spec.driver.name}, too"
            )


def _check_no_overlap(spec: NetworkSpec, networks: Iterable[Network]) -> None:
    """Raise InvalidArgument if a subnet of `spec` overlaps a network's allocated, requested or retired subnets."""
    asked = [ipaddress.ip_network(config.subnet) for config in spec.ipam if config.subnet]
    if not asked:
        return
    for network in networks:
        for used in (*subnets_of(network), *map(ipaddress.ip_network, network.retired.subnets)):
            for subnet in asked:
                if subnet.overlaps(used):
                    raise InvalidArgument.of(
                        "subnet", str(subnet), f"it overlaps {used} of network {network.spec.annotations.name}"
                    )
