"""Checks of the swarm's backups."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from flota.cli.doctor.finding import Finding, failure, ok, warning

if TYPE_CHECKING:
    from flota.cli.session import Session
    from flota.v1.backups_pb2 import BackupStatus

_TOPIC = "backups"


async def backup_findings(session: Session) -> list[Finding]:
    """None under a leader of a release without backups."""
    import grpc
    from google.protobuf.empty_pb2 import Empty

    try:
        return list(findings((await session.backups.ListBackupStatuses(Empty())).statuses))
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.UNIMPLEMENTED:
            raise
        return []


def findings(statuses: Sequence[BackupStatus]) -> Iterator[Finding]:
    """Backups that have failed or are overdue."""
    from flota.specs.volumes.backup_status import problem, subject

    for status in statuses:
        if why := problem(status):
            group = "flota volume backup" if status.volume else "flota backup"
            yield failure(_TOPIC, why, f"try it now: {group} create --to {status.target} {status.volume}".rstrip())
        elif status.warning:
            yield warning(_TOPIC, f"{subject(status)}: {status.warning}", "flota volume backup ls shows all")
    if statuses and not any(map(problem, statuses)):
        made = sum(status.HasField("last") for status in statuses)
        yield ok(_TOPIC, f"{made} of {len(statuses)} have been made; none has failed or is overdue")
