"""The defaults of a new backup target, and the check of a stored one."""

import grpc

from flota.client.session import Session
from flota.specs.volumes.backup_syntax import DEFAULT_SWARM_BACKUP, parse_backup
from flota.v1.backups_pb2 import BackupTarget, CheckBackupTargetRequest

_CHECK_SECONDS = 60


def new_target(name: str) -> BackupTarget:
    """Return a target that gets the default backups of the swarm's state."""
    return BackupTarget(name=name, swarm=parse_backup(DEFAULT_SWARM_BACKUP), swarm_by_default=True)


async def target_warning(session: Session, name: str) -> str:
    """Have the leader try the target. Return why it is unusable, or "".

    An unusable target stays defined, because it may be set up later, or exist only on other nodes.
    """
    try:
        response = await session.backups.CheckBackupTarget(CheckBackupTargetRequest(name=name), timeout=_CHECK_SECONDS)
    except grpc.aio.AioRpcError as error:
        return f"backup target {name} could not be tried: {error.details()}"
    return f"backup target {name} cannot be used from the leader now: {response.error}" if response.error else ""
