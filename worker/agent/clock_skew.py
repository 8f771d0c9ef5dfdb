"""Compares this node's clock with the leader's, and reports a difference as a node condition."""

from flota.base import conditions
from flota.base.conditions import Code

# Seconds of difference that do no harm to certificates, schedules or the order of log lines.
MAX_SKEW = 2.0


def skew(sent_at: float, leader_time: float, received_at: float) -> float:
    """How many seconds this node's clock is ahead of the leader's, at least; negative if it is behind.

    The leader read its clock between `sent_at` and `received_at`, so a slow answer never looks like a difference.
    """
    return min(max(leader_time, sent_at), received_at) - leader_time


def check_clock(sent_at: float, leader_time: float, received_at: float) -> None:
    """Report or clear the condition after a heartbeat. All times are seconds since the epoch."""
    ahead = skew(sent_at, leader_time, received_at)
    if abs(ahead) > MAX_SKEW:
        conditions.report(Code.CLOCK_SKEW, "", f"{abs(ahead):.0f} s {'ahead of' if ahead > 0 else 'behind'}")
    elif abs(ahead) < MAX_SKEW / 2:
        conditions.clear(Code.CLOCK_SKEW, "")
