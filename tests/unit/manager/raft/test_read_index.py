import pytest

from flota.manager.raft.read_index import ReadIndex


@pytest.mark.parametrize(("clock", "lease_ticks", "expected"), [(14, 5, True), (15, 5, False), (9, 0, False)])
def test_a_lease_ends_on_time_and_needs_a_length(clock, lease_ticks, expected):
    reads = ReadIndex()
    assert not reads.has_lease(clock, lease_ticks)
    reads.confirmed_at = 10
    assert reads.has_lease(clock, lease_ticks) == expected


def test_a_late_answer_does_not_hide_a_newer_one():
    reads = ReadIndex()
    first, second = reads.begin_round(0), reads.begin_round(1)
    for id, context in ((2, second), (2, first), (3, first)):
        reads.answered(id, context)
    assert (reads.respondents(1), reads.respondents(2)) == ({2, 3}, {2})
