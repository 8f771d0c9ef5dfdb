"""Transfers the labels of lost nodes to their replacements, and updates constraints that name them. Pure."""

import copy
from collections.abc import Iterable, Mapping, MutableSequence

from flota.manager.operations import Operation
from flota.manager.operations.services.services import update_service
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, NotFound
from flota.specs.constraints import Constraint, parse
from flota.specs.task_states import is_terminal
from flota.stacks.records import pack, unpack
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec

# Maps a lowercased constraint that names a lost node to the id or hostname of the replacement node.
type Renames = Mapping[Constraint, str]


def replace_nodes(tx: Transaction, op: Operation, replacements: Mapping[str, str]) -> Renames:
    """Replace lost nodes, given by id. Raises NotFound, FailedPrecondition.

    All nodes are replaced at once, because a replacement node may have the hostname of a different lost node.
    """
    stored = next(iter(tx.clusters))
    cluster, replaced = copy.deepcopy(stored), []
    for lost_id, node_id in sorted(replacements.items()):
        lost, node = next((one for one in cluster.recovery.nodes if one.id == lost_id), None), tx.nodes.get(node_id)
        if lost is None or node is None:
            raise NotFound.of("node", lost_id if lost is None else node_id)
        if lost.replacement_id == node.id:
            continue
        if (other := tx.nodes.get(lost.replacement_id)) is not None:
            hostname = other.description.hostname
            raise FailedPrecondition(f"{hostname} has already replaced the lost node {lost.hostname}")
        lost.replacement_id = node.id
        labelled = copy.deepcopy(node)
        labelled.spec.annotations.labels.update({**lost.labels, **node.spec.annotations.labels})
        labelled.spec.reserved_for = node.spec.reserved_for or lost.reserved_for
        tx.update(labelled)
        replaced.append((lost, node))
    renames: dict[Constraint, str] = {}
    for lost, node in replaced:
        # Leave `!=` constraints unchanged if they would exclude the swarm's only node, or a node that replaces several
        # lost nodes.
        roles = sum(one.replacement_id == node.id for one in cluster.recovery.nodes)
        for negated in (False, True) if roles == 1 and len(tx.nodes) > 1 else (False,):
            renames[Constraint("node.id", lost.id.lower(), negated)] = node.id
            if lost.hostname.lower() != node.description.hostname.lower():
                renames[Constraint("node.hostname", lost.hostname.lower(), negated)] = node.description.hostname
    if cluster != stored:
        _repin(cluster.spec.front_door_constraints, renames)
        tx.update(cluster)
        for service in list(tx.services):
            _repin_service(tx, op, service, renames)
    return renames


def _repin_service(tx: Transaction, op: Operation, stored: Service, renames: Renames) -> None:
    """Rewrite a service's constraints. Start an update only if it has live tasks.

    An update would also repeat a finished job, a release command and a canary.
    """
    service = copy.deepcopy(stored)
    _repin_specs([service.spec, service.previous_spec], renames)
    if service.spec != stored.spec and not all(map(is_terminal, tx.tasks.by("service", stored.id))):
        update_service(tx, op, stored.id, service.spec)
        service = copy.deepcopy(tx.services.get(stored.id) or stored)
        _repin_specs([service.previous_spec], renames)
    if service != tx.services.get(stored.id):
        tx.update(service)


def repin_history(tx: Transaction, service_id: str, renames: Renames) -> None:
    """Change a service's revisions, so that no rollback pins it to a lost node."""
    if (stored := tx.histories.get(service_id)) is not None:
        history = copy.deepcopy(stored)
        _repin_specs((one.spec for one in history.revisions), renames)
        if history != stored:
            tx.update(history)


def repin_stack_revision(tx: Transaction, id: str, renames: Renames) -> None:
    """Rewrite the constraints in a stack's revision, which rollbacks restore and Git sync compares with."""
    if (stored := tx.stack_revisions.get(id)) is None or (content := unpack(stored.content)) is None:
        return
    repinned = copy.deepcopy(content)
    _repin_specs(repinned.services, renames)
    if repinned != content:
        revision = copy.deepcopy(stored)
        revision.content = pack(repinned)
        tx.update(revision)


def _repin_specs(specs: Iterable[ServiceSpec], renames: Renames) -> None:
    for spec in specs:
        _repin(spec.task.placement.constraints, renames)


def _repin(constraints: MutableSequence[str], renames: Renames) -> None:
    for index, constraint in enumerate(map(parse, list(constraints))):
        if new := renames.get(Constraint(constraint.key.lower(), constraint.value.lower(), constraint.negated)):
            constraints[index] = str(Constraint(constraint.key, new, constraint.negated))
