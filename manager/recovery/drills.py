"""Drops the placement rules that would keep a recovery drill from running all services on one machine. Pure."""

import copy
from collections.abc import MutableSequence

from flota.manager.store import Transaction
from flota.specs.constraints import affinities_of, node_fits
from flota.specs.services.replicas import max_replicas
from flota.v1.objects_pb2 import Cluster, Node
from flota.v1.specs_pb2 import ServiceSpec


def relax_swarm(tx: Transaction) -> None:
    """Clear `reserved_for` on the drill's only node, and drop the reverse proxy constraints that it does not meet."""
    node, cluster = copy.deepcopy(next(iter(tx.nodes))), copy.deepcopy(next(iter(tx.clusters)))
    ignored = [f"{one} of the reverse proxy" for one in _drop_unmet(cluster.spec.front_door_constraints, node)]
    if node.spec.reserved_for:
        ignored.append(f"the reservation of a node for {node.spec.reserved_for}")
        node.spec.reserved_for = ""
        tx.update(node)
    _record(tx, cluster, ignored)


def relax_service(tx: Transaction, service_id: str) -> None:
    """Drop a held service's reservations, and the constraints that the only node does not meet."""
    if (stored := tx.services.get(service_id)) is None or not stored.HasField("recovery_hold"):
        return
    service, node = copy.deepcopy(stored), next(iter(tx.nodes))
    ignored = [f"{one} of service {service.spec.annotations.name}" for one in _relax(service.spec, node)]
    _relax(service.previous_spec, node)
    if service != stored:
        tx.update(service)
    _record(tx, copy.deepcopy(next(iter(tx.clusters))), ignored)


def _relax(spec: ServiceSpec, node: Node) -> list[str]:
    placement, resources = spec.task.placement, spec.task.resources
    dropped = _drop_unmet(placement.constraints, node)
    if 0 < placement.max_replicas < max_replicas(spec):
        dropped.append("the limit of replicas per node")
        placement.max_replicas = 0
    if resources.reservations.ListFields():
        dropped.append("the resource reservations")
        resources.ClearField("reservations")
    return dropped


def _drop_unmet(constraints: MutableSequence[str], node: Node) -> list[str]:
    unmet = [one for one in constraints if affinities_of([one]) or not node_fits([one], node)]
    for one in unmet:
        constraints.remove(one)
    return [f"the constraint {one}" for one in unmet]


def _record(tx: Transaction, cluster: Cluster, ignored: list[str]) -> None:
    if ignored:
        cluster.recovery.ignored.extend(ignored)
        tx.update(cluster)
