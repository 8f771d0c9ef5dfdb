"""Checks of the moves of volumes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flota.cli.doctor.finding import Finding, warning

if TYPE_CHECKING:
    from flota.cli.session import Session


async def move_findings(session: Session) -> list[Finding]:
    """Volumes that have to leave their node, and cannot. None under a leader of a release without moves."""
    import grpc

    from flota.v1.objects_pb2 import VolumeMove
    from flota.v1.volume_transfers_pb2 import ListVolumeMovesRequest

    try:
        answer = await session.moves.ListVolumeMoves(ListVolumeMovesRequest())
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.UNIMPLEMENTED:
            raise
        return []
    return [
        warning(
            "volumes",
            f"{', '.join(one.volumes)} cannot leave {one.source_hostname}: {one.move.error}",
            "managers try again; do not remove that node before",
        )
        for one in answer.moves
        if one.move.cause and one.move.phase == VolumeMove.PHASE_FAILED
    ]
