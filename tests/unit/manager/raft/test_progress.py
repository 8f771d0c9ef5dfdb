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


@pytest.mark.parametrize(("hint", "next_index"), [(20, 8), (5, 6), (1, 4)])
def test_a_rejected_probe_moves_back_but_not_before_acknowledged_entries(hint, next_index):
    progress = Progress(next=9, match=3)
    progress.refused(8, hint)
    assert progress.next == next_index


def test_an_acknowledgement_ends_the_pause_and_never_moves_back():
    progress = Progress(next=2, paused=True)
    for index in (5, 3):
        progress.acknowledged(index)
        assert progress == Progress(next=6, match=5)


def test_each_state_begins_after_the_acknowledged_entries_with_an_empty_window():
    progress = Progress(next=9, match=5, paused=True)
    progress.become_replicate()
    assert progress == Progress(next=6, match=5, state=ProgressState.REPLICATE)
    progress.sent(8, 10)
    assert (progress.refused(7, 5), progress.next) == (True, 6)
    progress.become_snapshot(3)
    progress.become_probe()
    assert progress == Progress(next=6, match=5)
