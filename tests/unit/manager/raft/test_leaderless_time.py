"""A new leader knows a lower bound on the time since any earlier leader last confirmed its leadership.

Leases that earlier leaders granted can be timed from that bound.
"""

from tests.unit.manager.raft.transcript import Group


def elected(*lines: str) -> int:
    """Run the transcript commands, which must elect member 2. Return its `leaderless_ticks`."""
    group = Group()
    for line in ("cluster 1 2 3 election=10 lease=8", *(f"quietly tick {id} 10" for id in (1, 2, 3)), *lines):
        group.run(line)
    raft = group.members[2].raft
    assert raft.leads
    return raft.leaderless_ticks


LED_BY_1 = ("quietly campaign 1", "quietly settle", "quietly tick 1", "quietly settle")


def test_the_leaderless_time_counts_from_the_last_contact_of_any_voter() -> None:
    lost = ("crash 1", "quietly tick 3 10", "quietly tick 2 12", "quietly settle")
    assert elected(*LED_BY_1, *lost) == 10


def test_a_former_leader_counts_leaderless_time_from_its_step_down() -> None:
    steps_down = ("crash 3", "quietly tick 1 22", "quietly write 1", "quietly lose")
    assert elected(*LED_BY_1, *steps_down, "quietly tick 2 30", "quietly campaign 2", "quietly settle 1 2") <= 3


def test_the_leaderless_time_is_zero_after_a_transfer() -> None:
    assert elected(*LED_BY_1, "quietly transfer 1 2", "quietly settle") == 0


def test_a_restarted_voter_counts_leaderless_time_from_its_restart() -> None:
    begun = ("crash 1 3", "quietly tick 2 40", "quietly restart 3", "quietly tick 3 10", "quietly tick 2 12")
    assert elected(*LED_BY_1, *begun, "quietly settle") <= 10
