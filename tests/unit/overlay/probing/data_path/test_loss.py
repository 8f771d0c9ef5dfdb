"""The thresholds at which a path counts as lossy, and as recovered."""

import pytest

from flota.overlay.probing.data_path.loss import TRAIN_SIZE, Burst, LossHistory, PathHistory, PathResult

CLEAN = Burst(5, 0)


@pytest.mark.parametrize(
    ("trains", "state"),
    [
        ([0, 0], "suspect"),
        ([1, 1, 1], "recovered"),
        ([2, 0, 0], "suspect"),
        ([2] * 6, "suspect"),
        ([2] * 7, "lossy"),
        ([2] * 7 + [1, 1, 0], "lossy"),
        ([2] * 7 + [1, 0, 0], "recovered"),
        ([2] * 7 + [None], "recovered"),
    ],
)
def test_a_steady_loss_needs_seven_bad_trains_and_ends_with_three_good_ones(trains, state):
    history = PathHistory()
    for lost in trains:
        history.record(PathResult(CLEAN, CLEAN if lost is None else Burst(TRAIN_SIZE, lost), CLEAN))
    assert (history.is_lossy, history.affects_balancers, history.has_recovered) == (
        state == "lossy",
        state == "lossy",
        state == "recovered",
    )


@pytest.mark.parametrize(
    ("burst", "share"), [(Burst(99, 1), "about 10 %"), (Burst(99, 98, True), "about 90 %"), (Burst(5, 5, None), "all")]
)
def test_a_partial_loss_is_never_rounded_to_none_or_all_and_the_mtu_is_not_blamed_without_proof(burst, share):
    history = LossHistory()
    history.record(burst)
    assert (history.share(), history.loses_only_large_packets) == (share, False)


def test_checksums_are_not_blamed_while_echoes_are_lost_too():
    history = PathHistory()
    for large in [CLEAN] * 4 + [Burst(5, 1)]:
        history.record(PathResult(large, CLEAN, Burst(1, 1)))
    assert history.describe(4, 1450) == "TCP probes are lost"


def test_clean_bursts_and_bursts_without_a_small_probe_do_not_hide_an_mtu_problem():
    history = LossHistory()
    for burst in (Burst(5, 5, None), Burst(5, 0, True), Burst(5, 5, True)):
        history.record(burst)
    assert history.loses_only_large_packets
