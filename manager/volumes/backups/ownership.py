"""Prevents a stack's operators from reading the backups of an earlier volume whose name they have reused. Pure."""

from collections.abc import Iterable, Mapping

from flota.manager.access.permissions import is_shared_with, known_stacks, stack_of
from flota.manager.homes.states.lineages import reported
from flota.manager.store import ReadTables
from flota.manager.volumes.backups.series import is_share
from flota.rpc.errors import FailedPrecondition
from flota.specs.access.ownership import STACK
from flota.specs.stacks.stack_names import covers, stack_by_prefix
from flota.specs.volumes.lineage import created_at_of
from flota.v1.backups_pb2 import BackupSnapshot
from flota.v1.objects_pb2 import Service

FOR_RESTORE = "choose a backup with --backup ID to restore it anyway"
FOR_TEST = "make a new backup first"


def check_readers(
    backups: Mapping[str, BackupSnapshot], services: Iterable[Service], tables: ReadTables, advice: str
) -> None:
    """Check that these services may be given the backups, which are keyed by volume. Raises FailedPrecondition.

    Only stacks that have their own operators are restricted: other operators may mount every volume.
    """
    operated = {stack for cluster in tables.clusters for user in cluster.users.values() for stack in user.stacks}
    for annotations in (service.spec.annotations for service in services):
        if not covers(operated, stack := stack_of(annotations)):
            continue
        for volume, backup in backups.items():
            owner = backup.labels.get(STACK) or stack_by_prefix(volume, known_stacks(tables))
            if owner == stack or is_shared_with(backup.labels, [stack]) or _is_current(volume, backup, tables):
                continue
            raise FailedPrecondition(
                f"backup {backup.id[:8]} is of an earlier volume {volume}, which belonged to "
                f"{f'the stack {owner}' if owner else 'no stack'}, and the operators of {stack} could read it "
                f"through the service {annotations.name}: {advice}"
            )


def _is_current(volume: str, backup: BackupSnapshot, tables: ReadTables) -> bool:
    """Whether the backup belongs to the current volume of this name, whose access was checked at mount time."""
    holders = tables.nodes.by("volume", volume)
    if backup.origin == "share":
        return is_share(volume, holders)
    known = [one.created_at for node in holders if (one := reported(node, volume)) is not None]
    return any(one.seconds and one == created_at_of(backup.origin) for one in known)
