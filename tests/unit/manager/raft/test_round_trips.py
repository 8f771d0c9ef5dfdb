"""The round trip between two members whose clocks differ."""

import pytest

from flota.base import deadlines
from flota.manager.raft.round_trips import RoundTrips
from flota.v1.raft_pb2 import RaftBatch


class Pair:
    """Member 1, and member 2, whose clock is an hour ahead."""

    def __init__(self):
        self.own, self.other, self.now = RoundTrips(), RoundTrips(), 100.0

    def exchange(self, round_trip, times=1):
        for _ in range(times):
            question, answer = RaftBatch(), RaftBatch()
            self.own.stamp(question, 2, self.now)
            self.other.record(question, 1, self.now + 3600)
            # The other member sends its next batch a second later.
            self.now += 1
            self.other.stamp(answer, 1, self.now + 3600)
            self.now += round_trip
            self.own.record(answer, 2, self.now)


@pytest.mark.parametrize(("delay", "seconds", "allowance"), [(0.03, 0, 0), (0.5, 0.5, 2), (60, 5, 10)])
def test_the_round_trip_is_zero_on_a_lan_and_bounded(delay, seconds, allowance):
    pair = Pair()
    pair.exchange(delay)
    assert (pair.own.seconds(2), pair.own.allowance(2), pair.own.allowance(3)) == (seconds, allowance, 0)


@pytest.mark.parametrize(("delay", "allowance"), [(0.125, 0), (0.5, 2)])
def test_only_a_long_delay_counts_at_once_and_only_until_the_next_sample(delay, allowance):
    pair = Pair()
    pair.exchange(0, times=3)
    pair.exchange(delay)
    assert (pair.own.seconds(2), pair.own.allowance(2)) == (0, allowance)
    pair.exchange(0)
    assert pair.own.allowance(2) == 0


def test_batches_that_waited_for_a_stalled_process_are_no_samples():
    pair = Pair()
    pair.exchange(0, times=3)
    pair.exchange(deadlines.TOLERATED_PAUSE)
    pair.own.resumed(pair.now)
    for _ in range(3):
        pair.own.record(RaftBatch(clock_ms=1, echo_ms=101_000), 2, pair.now)
    assert pair.own.allowance(2) == 0
    pair.exchange(0.5)
    assert pair.own.allowance(2) == 2


@pytest.mark.parametrize("echo_ms", [0, 50_000, 900_000])
def test_the_echo_of_a_clock_from_before_a_reboot_is_no_sample(echo_ms):
    own = RoundTrips()
    own.stamp(RaftBatch(), 2, 100)
    own.record(RaftBatch(clock_ms=1, echo_ms=echo_ms), 2, 101)
    own.record(RaftBatch(clock_ms=1, echo_ms=100_901), 2, 101)
    assert own.seconds(2) == 0.1
