"""Predicates and constants for the phases of a volume move."""

from flota.v1.objects_pb2 import VolumeHome, VolumeMove

# Serials from this value on mark the last pass of a move. They are not ordered relative to other serials.
MOVE_SERIALS = 1 << 62


def is_moving(home: VolumeHome) -> bool:
    """Whether a move is in progress that has not yet changed the home or failed."""
    return home.move.phase in (VolumeMove.PHASE_COPYING, VolumeMove.PHASE_STOPPING)


def is_unfinished(move: VolumeMove) -> bool:
    """Whether the leader is still working on the move."""
    return move.phase in (VolumeMove.PHASE_COPYING, VolumeMove.PHASE_STOPPING, VolumeMove.PHASE_ARRIVED)


def outlasts_drain(home: VolumeHome) -> bool:
    """Whether the volume's tasks may run and restart on its drained home node, because the volume is about to move."""
    move = home.move
    if move.returning:
        return move.phase == VolumeMove.PHASE_ARRIVED
    will_retry = move.phase == VolumeMove.PHASE_FAILED and move.cause == VolumeMove.CAUSE_DRAIN
    return move.source_id == home.node_id and bool(move.target_id) and (is_moving(home) or will_retry)


def recorded_serial(home: VolumeHome, node_id: str) -> int:
    """Return the serial of a node's copy, or 0 if the store records no copy there."""
    return next((copy.serial for copy in home.copies if copy.node_id == node_id), 0)


def newest_state(home: VolumeHome) -> tuple[int, int]:
    """Return the newest copy's epoch and serial. Only a directory that descends from that copy may be replicated."""
    return max(((copy.epoch, copy.serial) for copy in home.copies if not copy.is_last_sync), default=(0, 0))
