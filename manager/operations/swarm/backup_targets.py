"""Create, change and remove backup targets in a transaction; the rules that tie them to services and secrets."""

import copy
import re

from flota.integrations.restic.access import ResticError, check_access, parse_url
from flota.manager.operations.in_use import check_unused, of_services
from flota.manager.operations.operation import Operation, check_version
from flota.manager.store import ReadTables, Transaction
from flota.manager.store.references import INDEX, SECRET
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound
from flota.specs.access.ownership import BACKUP_SECRET
from flota.specs.errors import SpecError, did_you_mean
from flota.specs.volumes.backup_rules import check_plan
from flota.v1.backups_pb2 import BackupRepository, BackupTarget
from flota.v1.objects_pb2 import Secret
from flota.v1.specs_pb2 import ServiceSpec

_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,63}")
_MAX_SERVER_KEYS = 64 << 10


def find_target(tables: ReadTables, name: str) -> BackupTarget:
    """Raises NotFound."""
    if (target := tables.backup_targets.by_name(name)) is None:
        near = did_you_mean(name[:50], [one.name for one in tables.backup_targets])
        advice = near or ": an admin makes one with `flota backup target create`"
        raise NotFound(f"backup target {name} not found{advice}")
    return target


def repository_of(tables: ReadTables, target: BackupTarget, volume: str) -> BackupRepository:
    """Return the target's repository settings, including the data of its secrets. Raises NotFound."""
    return BackupRepository(
        url=target.url,
        volume=volume,
        password=_secret(tables, target.password_secret).spec.data,
        credentials=_secret(tables, target.credentials_secret).spec.data if target.credentials_secret else b"",
        server_keys=target.server_keys,
        read_only=any(cluster.recovery.drill for cluster in tables.clusters),
    )


def retired_passwords(tables: ReadTables, target: BackupTarget) -> list[Secret]:
    """Return the secrets whose keys an unfinished password change has yet to remove."""
    return list(filter(None, map(tables.secrets.get, target.retired_secret_ids)))


def _secret(tables: ReadTables, name: str) -> Secret:
    if (secret := tables.secrets.by_name(name)) is None:
        raise NotFound.of("secret", name)
    return secret


def set_target(tx: Transaction, op: Operation, asked: BackupTarget) -> None:
    """Create the target, or update it if `asked` has a version.

    Raises InvalidArgument, NotFound, AlreadyExists, FailedPrecondition, OutOfSequence.
    """
    op.record("SetBackupTarget", asked.name)
    _check(tx, asked)
    target = copy.deepcopy(asked)
    if asked.meta.HasField("version"):
        stored = find_target(tx, asked.name)
        check_version(f"backup target {asked.name}", asked.meta.version, stored.meta.version)
        target.id = stored.id
        target.meta.CopyFrom(stored.meta)
        tx.update(target)
    elif tx.backup_targets.by_name(asked.name) is not None:
        remedy = "remove it first, or change it with `flota backup target update`"
        raise AlreadyExists(f"backup target {asked.name} exists: {remedy}")
    else:
        target.id = op.new_id()
        target.ClearField("meta")
        tx.create(target)
    for name in {target.password_secret, target.credentials_secret} - {""}:
        _reserve(tx, op, _secret(tx, name))


def _check(tx: Transaction, target: BackupTarget) -> None:
    if not _NAME.fullmatch(target.name):
        allowed = "up to 64 letters, digits, _ . and -, a letter or digit first"
        raise InvalidArgument.of("name of a backup target", target.name, allowed)
    if not target.password_secret:
        raise InvalidArgument("a backup target needs the secret with its password")
    if (size := len(target.server_keys)) > _MAX_SERVER_KEYS:
        raise InvalidArgument.of("size of the server keys", size, f"at most {_MAX_SERVER_KEYS} bytes are allowed")
    try:
        parse_url(target.url)
        check_access(repository_of(tx, target, ""))
        check_plan(target.swarm)
    except (ResticError, SpecError) as error:
        raise InvalidArgument(f"backup target {target.name}: {error}") from None
    for field, _ in target.swarm.ListFields():
        if field.name not in ("schedule", "time_zone") and not field.name.startswith("keep_"):
            allowed = "allowed are schedule, time-zone and keep-…"
            raise InvalidArgument.of("key of the swarm's backup", field.name, allowed)


def _reserve(tx: Transaction, op: Operation, secret: Secret) -> None:
    """Restrict the secret to admins.

    It gives access to the backups of all stacks, and to swarm backups, which contain the root CA's key.
    """
    if BACKUP_SECRET in secret.spec.annotations.labels:
        tx.require(secret)
        return
    name = secret.spec.annotations.name
    try:
        check_unused("secret", name, secret.id, of_services(tx.services.by(INDEX, (SECRET, secret.id))), op.claims)
    except FailedPrecondition as error:
        raise FailedPrecondition(f"{error}: give backups a secret of their own") from None
    labelled = copy.deepcopy(secret)
    labelled.spec.annotations.labels[BACKUP_SECRET] = "true"
    tx.update(labelled)


def remove_target(tx: Transaction, op: Operation, name: str) -> None:
    """Remove a target but not its backups. Raises NotFound, FailedPrecondition (a service's plan names it)."""
    op.record("RemoveBackupTarget", name)
    target = find_target(tx, name)
    check_unused("backup target", name, target.id, of_services(tx.services.by("backup_target", name)), op.claims)
    tx.remove(target)


def require_targets(tx: Transaction, op: Operation, spec: ServiceSpec) -> None:
    """Check that the targets of a service's backup plans exist, and claim them. Raises NotFound."""
    for plan in spec.backups:
        target = find_target(tx, plan.to)
        tx.require(target)
        op.claim.add(target.id)
