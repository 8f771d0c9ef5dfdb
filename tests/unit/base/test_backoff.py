from random import Random

from flota.base.backoff import Backoff, doubled


def test_the_delay_doubles_up_to_the_maximum_and_starts_again_after_a_reset():
    backoff = Backoff(1, 5, jitter=0)
    assert [backoff.next_delay() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.next_delay() == 1


def test_jitter_spreads_the_delays_below_the_maximum():
    backoff = Backoff(8, 8, rng=Random(1))
    delays = {backoff.next_delay() for _ in range(100)}
    assert len(delays) == 100
    assert all(6 <= delay <= 8 for delay in delays)


def test_a_year_of_failures_does_not_overflow():
    assert doubled(0.5, 60, 10**6) == 60
