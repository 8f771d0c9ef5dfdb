import pytest

from flota.manager.raft.progress import Progress, ProgressState


@pytest.mark.parametrize("limit", [{"max_inflight": 2}, {"max_inflight_bytes": 20}])
def test_a_full_window_blocks_appends_until_one_is_acknowledged(limit):
    progress = Progress(next=1, state=ProgressState.REPLICATE, **limit)
    progress.sent(1, 10)
    assert not progress.blocked()
    progress.sent(2, 10)
    assert progress.blocked()
    assert progress.acknowledged(1)
    assert not progress.acknowledged(1)
    assert not progress.blocked()


def test_only_the_rejection_of_the_current_probe_moves_it_back():
    progress = Progress(next=9)
    progress.sent(9, 10)
    assert not progress.refused(7, hint=2)
    assert (progress.next, progress.blocked()) == (9, True)
    assert progress.refused(8, hint=2)
    assert (progress.next, progress.blocked()) == (3, False)


def test_a_repeated_report_of_lost_entries_does_not_restart_the_probing():
    progress = Progress(next=9, match=6, state=ProgressState.REPLICATE)
    for _ in range(2):
        progress.lost_entries()
        assert (progress.state, progress.match, progress.next) == (ProgressState.PROBE, 0, 7)


def test_lost_entries_do_not_interrupt_a_snapshot():
    progress = Progress(next=9, match=6, state=ProgressState.SNAPSHOT)
    progress.lost_entries()
    assert progress.blocked()
