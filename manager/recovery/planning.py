"""Applies a user's decisions to a recovery: the target's URL, and the sources of volumes."""

import copy
from collections.abc import Mapping

from flota.manager.operations import Operation
from flota.manager.operations.secrets.secrets_and_configs import SECRET, create_file
from flota.manager.operations.swarm.backup_targets import find_target, repository_of, set_target
from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.v1.backups_pb2 import BackupRepository
from flota.v1.recovery_pb2 import LostVolume, Recovery
from flota.v1.specs_pb2 import SecretSpec


def update_access(tx: Transaction, op: Operation, name: str, access: BackupRepository) -> None:
    """Update the target to the URL and secrets with which the swarm's backup was read.

    Raises FailedPrecondition for the URL of another target, since both would then write to the same place.
    """
    target = copy.deepcopy(find_target(tx, name))
    owners = [one.name for one in tx.backup_targets if one.url.rstrip("/") == access.url.rstrip("/")]
    if owners and name not in owners:
        raise FailedPrecondition(
            f"{access.url} is the target {owners[0]}, but this recovery is from the target {name}: use {target.url}"
        )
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


def await_nodes(tx: Transaction, recovery: Recovery, hostnames: Mapping[str, str]) -> None:
    """Store `--map` in `recovery`. Raises FailedPrecondition if a lost node already has a different replacement."""
    for lost in (one for one in recovery.nodes if one.id in hostnames):
        if (node := tx.nodes.get(lost.replacement_id)) is None:
            lost.awaited_hostname, lost.replacement_id = hostnames[lost.id], ""
        elif node.description.hostname != hostnames[lost.id]:
            raise FailedPrecondition(f"{node.description.hostname} has already replaced the lost node {lost.hostname}")


def volume_at(recovery: Recovery, index: int) -> LostVolume:
    """Raises InvalidArgument."""
    if index >= len(recovery.volumes):
        raise InvalidArgument.of("index", index, f"the recovery has {len(recovery.volumes)} volumes")
    return recovery.volumes[index]


def choose_sources(tx: Transaction, recovery: Recovery, choices: Mapping[int, LostVolume]) -> None:
    """Set the sources of volumes in `recovery`. Raises FailedPrecondition if a volume's service has already started."""
    for index, choice in choices.items():
        volume = volume_at(recovery, index)
        volume.problem, volume.automatic, volume.replace = choice.problem, choice.automatic, choice.replace
        volume.holder_id, volume.target = choice.holder_id, choice.target
        volume.ClearField("taken_at")
        if choice.HasField("taken_at"):
            volume.taken_at.CopyFrom(choice.taken_at)
        if (volume.source, volume.snapshot_id) == (choice.source, choice.snapshot_id):
            continue
        services = filter(None, map(tx.services.get, volume.service_ids))
        if volume.done and not all(service.HasField("recovery_hold") for service in services):
            raise FailedPrecondition(
                f"volume {volume.volume.name} is recovered and in use: go back with `flota volume backup restore`"
            )
        volume.source, volume.snapshot_id = choice.source, choice.snapshot_id
        volume.node_id, volume.done = "", False
