"""Compares this node's clock with the leader's, and reports a difference as a node condition."""

from flota.base import conditions
from flota.base.conditions import Code

# The largest clock skew, in seconds, that is harmless to certificates, schedules and the order of log lines.
MAX_SKEW = 2.0


def skew(sent_at: float, leader_time: float, received_at: float) -> float:
    """Return a lower bound on the seconds by which this node's clock is ahead of the leader's; negative if behind.

    The leader read its clock between `sent_at` and `received_at`, so a slow response is never mistaken for skew.
    """
    return min(max(leader_time, sent_at), received_at) - leader_time


def check_clock(sent_at: float, leader_time: float, received_at: float) -> None:
    """Report or clear the condition after a heartbeat. All times are seconds since the epoch."""
    ahead = skew(sent_at, leader_time, received_at)
    if abs(ahead) > MAX_SKEW:
        conditions.report(Code.CLOCK_SKEW, "", f"{abs(ahead):.0f} s {'ahead of' if ahead > 0 else 'behind'}")
    elif abs(ahead) < MAX_SKEW / 2:
        conditions.clear(Code.CLOCK_SKEW, "")
