"""Applies a user's decisions to a recovery: the target's URL, the replacements of nodes, the sources of volumes."""

import copy
from collections.abc import Mapping, MutableSequence

from flota.manager.operations import Operation
from flota.manager.operations.backup_targets import find_target, repository_of, set_target
from flota.manager.operations.files import SECRET, create_file
from flota.manager.operations.services import update_service
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.specs.constraints import parse
from flota.v1.backups_pb2 import BackupRepository
from flota.v1.objects_pb2 import Node
from flota.v1.recovery_pb2 import LostNode, LostVolume, Recovery
from flota.v1.specs_pb2 import SecretSpec


def update_access(tx: Transaction, op: Operation, name: str, access: BackupRepository) -> None:
    """Point the target at the URL, and give it the secrets, with which the swarm's backup was read."""
    target = copy.deepcopy(find_target(tx, name))
    stored = repository_of(tx, target, "")

    def new_secret(purpose: str, data: bytes) -> str:
        spec = SecretSpec(data=data)
        spec.annotations.name = f"{name[:40]}-{purpose}-{op.new_id()[:8]}"
        return create_file(tx, op, SECRET, spec).spec.annotations.name

    target.url, target.server_keys = access.url, access.server_keys
    if stored.password.strip() != access.password.strip():
        target.password_secret = new_secret("password", access.password)
    if stored.credentials.strip() != access.credentials.strip():
        target.credentials_secret = new_secret("credentials", access.credentials) if access.credentials else ""
    if target != find_target(tx, name):
        set_target(tx, op, target)


def replace_node(tx: Transaction, op: Operation, lost_id: str, node_id: str) -> None:
    """Give a node the labels of a lost node, and its place in constraints. Raises NotFound, FailedPrecondition."""
    cluster = copy.deepcopy(next(iter(tx.clusters)))
    lost, node = next((one for one in cluster.recovery.nodes if one.id == lost_id), None), tx.nodes.get(node_id)
    if lost is None or node is None:
        raise NotFound(f"node {lost_id if lost is None else node_id} not found")
    if lost.replacement_id == node.id:
        return
    if (other := tx.nodes.get(lost.replacement_id)) is not None:
        raise FailedPrecondition(f"{other.description.hostname} has already replaced the lost node {lost.hostname}")
    lost.replacement_id = node.id
    labelled = copy.deepcopy(node)
    labelled.spec.annotations.labels.update({**lost.labels, **node.spec.annotations.labels})
    tx.update(labelled)
    _repin(cluster.spec.front_door_constraints, lost, node)
    tx.update(cluster)
    for service in list(tx.services):
        spec = copy.deepcopy(service.spec)
        _repin(spec.task.placement.constraints, lost, node)
        if spec != service.spec:
            update_service(tx, op, service.id, spec)


def _repin(constraints: MutableSequence[str], lost: LostNode, node: Node) -> None:
    values = {"node.id": (lost.id, node.id), "node.hostname": (lost.hostname, node.description.hostname)}
    for index, constraint in enumerate(map(parse, list(constraints))):
        old, new = values.get(constraint.key.lower(), ("", ""))
        if not constraint.negated and constraint.value.lower() == old.lower() != new.lower():
            constraints[index] = f"{constraint.key}=={new}"


def volume_at(recovery: Recovery, index: int) -> LostVolume:
    """Raises InvalidArgument."""
    if index >= len(recovery.volumes):
        raise InvalidArgument.of("index", index, f"the recovery has {len(recovery.volumes)} volumes")
    return recovery.volumes[index]


def choose_sources(tx: Transaction, recovery: Recovery, choices: Mapping[int, LostVolume]) -> None:
    """Change `recovery` in place. Raises FailedPrecondition for a volume that a service has started on."""
    for index, choice in choices.items():
        volume = volume_at(recovery, index)
        volume.problem = choice.problem
        if (volume.source, volume.snapshot_id) == (choice.source, choice.snapshot_id):
            continue
        services = filter(None, map(tx.services.get, volume.service_ids))
        if volume.done and not all(service.HasField("recovery_hold") for service in services):
            raise FailedPrecondition(
                f"volume {volume.volume.name} is recovered and in use: go back with `flota volume backup restore`"
            )
        volume.source, volume.target, volume.snapshot_id = choice.source, choice.target, choice.snapshot_id
        volume.node_id, volume.done = "", False
