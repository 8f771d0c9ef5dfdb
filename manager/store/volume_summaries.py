"""Summarizes the changes of a volume's copies and moves for `flota events`. Pure."""

from collections.abc import Callable

from flota.manager.clocks.clock import seconds
from flota.v1.objects_pb2 import VolumeHome, VolumeMove


def of_move(home: VolumeHome, old: object, name_of: Callable[[str], str]) -> tuple[str, dict[str, str]] | None:
    """Return the event for a move that has begun, reached its target or failed for a new reason; otherwise None."""
    move, before = home.move, old.move if isinstance(old, VolumeHome) else VolumeMove()
    named = {"name": home.name, "node.old": name_of(move.source_id), "node.new": name_of(move.target_id)}
    if move.phase == VolumeMove.PHASE_COPYING and move.id != before.id:
        return "move", named
    if move.phase == VolumeMove.PHASE_ARRIVED != before.phase:
        return "moved", named
    has_failed = move.phase == VolumeMove.PHASE_FAILED or (move.phase == VolumeMove.PHASE_DONE and move.start_failure)
    if has_failed and (move.phase, move.error) != (before.phase, before.error):
        return "move-failed", named | {"reason": move.error}
    return None


def of_copies(home: VolumeHome, old: object) -> tuple[str, dict[str, str]] | None:
    """Return the event for a promoted copy, a renamed stale volume, or copies that fell behind or caught up.

    Return None for other changes, such as a routine sync cycle.
    """
    if not isinstance(old, VolumeHome):
        return None
    named = {"name": home.name, "node": home.hostname}
    if home.promoted != old.promoted and home.epoch != old.epoch:
        age = seconds(home.meta.updated_at) - seconds(home.promoted.taken_at)
        stated = f"{max(age, 0):.0f}s" if home.promoted.HasField("taken_at") else "unknown"
        return "promote", named | {"node.old": old.hostname, "age": stated}
    if gone := [former for former in old.former_homes if former not in home.former_homes]:
        return "set-aside", named | {"node": gone[0].hostname, "epoch": str(gone[0].epoch)}
    if bool(home.copy_trouble) != bool(old.copy_trouble):
        return "behind" if home.copy_trouble else "current", named | {"reason": home.copy_trouble}
    return None
