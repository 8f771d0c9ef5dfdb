"""The stages of test_lost_leader.py. An operation is a generator that yields the stage in which it continues."""

from enum import Enum, auto


class Stage(Enum):
    PREPARE = auto()
    # For steps that stay in progress for only a few seconds.
    BEFORE_KILL = auto()
    # m1 was the leader, and is off.
    KILLED = auto()
    # m1 is back, and the second leader's daemon has been restarted.
    RESTARTED = auto()
    # One operation may break the swarm.
    LAST = auto()
