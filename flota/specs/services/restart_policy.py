"""Computes restart delays, including the backoff in a crash loop. Shared by managers and workers. Pure."""

from flota.specs.defaults import RESTART_DELAY_SECONDS
from flota.v1.types_pb2 import RestartPolicy

# The backoff in seconds after two consecutive runs shorter than STABLE_AFTER. Each further short run doubles it.
FIRST_BACKOFF = 0.2
MAX_BACKOFF = 60.0
STABLE_AFTER = 10.0


def delay_of(policy: RestartPolicy) -> float:
    """Seconds between a task's end and the next start, without backoff."""
    return policy.delay.ToNanoseconds() / 1e9 if policy.HasField("delay") else RESTART_DELAY_SECONDS


def short_runs_after(before: int, ran_for: float) -> int:
    """Return the new count of consecutive short runs after a run of `ran_for` seconds."""
    return before + 1 if ran_for < STABLE_AFTER else 0


def backoff_after(short_runs: int) -> float:
    """The backoff in seconds after this many consecutive short runs. The first one causes none."""
    return min(MAX_BACKOFF, FIRST_BACKOFF * 2.0 ** min(short_runs - 2, 32)) if short_runs > 1 else 0.0


def delay_after(policy: RestartPolicy, short_runs: int, succeeded: bool) -> float:
    """Return the seconds until the next start. `succeeded` says whether the last run succeeded."""
    # A program that exits successfully may be designed to run repeatedly, so its backoff is capped lower.
    longest = RESTART_DELAY_SECONDS if succeeded else MAX_BACKOFF
    return max(delay_of(policy), min(longest, backoff_after(short_runs)))
