"""Follows volume moves and formats their progress."""

import asyncio
import sys
from collections.abc import Callable

from flota.client.reconnect import until_true
from flota.specs.volumes.volume_moves import is_unfinished
from flota.terminal.failures import CommandFailed
from flota.terminal.interrupts import continue_in_background, wait_limit
from flota.terminal.output.progress_bar import ProgressBar
from flota.terminal.output.screen import echo
from flota.terminal.output.sizes import listed_size
from flota.v1.objects_pb2 import VolumeMove
from flota.v1.volume_transfers_pb2 import ListVolumeMovesRequest, VolumeMoveStatus
lazy from flota.terminal.session import Session

POLL = 0.2


async def follow(session: Session, begun: VolumeMoveStatus, quiet: bool, limit: float | None) -> VolumeMoveStatus:
    """Show a move's progress until it ends, across leader changes. Raises CommandFailed."""
    progress, status, shown = ProgressBar(), begun, ""

    async def read(on_message: Callable[[], None]) -> bool:
        nonlocal status, shown
        while is_unfinished(status.move):
            if not quiet and shown != (shown := activity(status)):
                progress.show(shown)
            if not quiet and sys.stdout.isatty() and status.pass_number and not status.waits_for:
                size = max(status.move.size_bytes, status.progress.seen_bytes, 1)
                progress.show("", status.progress.seen_bytes, size)
            await asyncio.sleep(POLL)
            answer = await session.moves.ListVolumeMoves(ListVolumeMovesRequest(name=begun.volumes[0]))
            on_message()
            found = [one for one in answer.moves if one.move.id == begun.move.id]
            if not found:
                raise CommandFailed("another move has taken the place of this one: see `flota volume moves`")
            status = found[0]
        return True

    try:
        async with wait_limit(limit, f"the move of {', '.join(begun.volumes)}", "flota volume moves"):
            await until_true(session, read)
    except asyncio.CancelledError:
        progress.clear()
        continue_in_background("flota volume moves")
        raise
    finally:
        progress.clear()
    return status


def activity(status: VolumeMoveStatus) -> str:
    """Describe the move's current step. The text changes per step, not with the bytes copied."""
    if status.move.returning:
        return f"moving back to {status.target_hostname}, because {status.move.start_failure}"
    if status.waits_for:
        return f"waiting for {status.waits_for}"
    if status.move.phase == VolumeMove.PHASE_COPYING and status.pass_number > 1:
        return f"copying what has changed (pass {status.pass_number})"
    if status.move.phase == VolumeMove.PHASE_COPYING:
        places = f"from {status.source_hostname} to {status.target_hostname}"
        return f"copying {', '.join(status.volumes)} ({listed_size(status.move.size_bytes)}) {places}"
    is_last = status.move.phase == VolumeMove.PHASE_STOPPING
    return "copying the rest, and verifying" if is_last else f"the home is {status.target_hostname}"


def report(session: Session, status: VolumeMoveStatus) -> str:
    """Print the result of a successful move and return "", or return the reason for a failed one."""
    move, names = status.move, ", ".join(status.volumes)
    if move.phase == VolumeMove.PHASE_FAILED:
        return (
            f"volume {names} {'is back' if move.start_failure else 'stays'} on {status.source_hostname}: {move.error}"
        )
    if move.start_failure:
        return f"volume {names} is on {status.target_hostname}, but {move.error}"
    for name in status.set_aside:
        session.warn(f"{status.target_hostname} had another volume of that name, which is now {name}")
    if move.error:
        session.warn(move.error)
    away = ""
    if move.HasField("stopped_at") and not move.error:
        ready_at = move.ready_at if move.HasField("ready_at") else move.since
        away = f", tasks away for {(ready_at.ToNanoseconds() - move.stopped_at.ToNanoseconds()) / 1e9:.1f} s"
    echo(f"Volume {names} is on {status.target_hostname} ({listed_size(status.sent_bytes)} sent{away}).")
    return ""


def row(status: VolumeMoveStatus) -> dict[str, str]:
    """Return the move's row for `volume moves`."""
    move = status.move
    details = activity(status) if is_unfinished(move) else move.error
    if move.phase == VolumeMove.PHASE_COPYING and move.size_bytes and not status.waits_for:
        details += f": {min(100, 100 * status.progress.seen_bytes // move.size_bytes)}%"
    return {
        "Volumes": ",".join(status.volumes),
        "From": status.source_hostname,
        "To": status.target_hostname,
        "Cause": VolumeMove.Cause.Name(move.cause).removeprefix("CAUSE_").lower(),
        "State": VolumeMove.Phase.Name(move.phase).removeprefix("PHASE_").lower(),
        "Details": details,
    }
