"""The checks can fail: every seeded bug is caught by a simulated storm or by a transcript."""

from pathlib import Path

import pytest

from tests.simulation.raft.bugs import BUGS
from tests.simulation.raft.seeds import run_seed
from tests.unit.manager.raft.transcript import rewritten

TRANSCRIPTS = Path(__file__).parents[2] / "unit/manager/raft/transcripts"
# Seed ranges that are known to catch each bug, to keep the search short.
STORMS: dict[str, range] = {
    # Seeds with faults that hit only the leader.
    "CountsItselfEarly": range(502, 522, 4),
    "NeverGivesUp": range(530, 550, 4),
    "VotesTwice": range(20),
    "AcknowledgesBeforeItWrites": range(20),
    "ForgetsToWrite": range(20),
    "SkipsTheSync": range(20),
    "ReadsWithoutAsking": range(69, 89),
    "ChangesTwoAtOnce": range(152, 172),
    "CommitsOldTerms": range(20),
    "ForgetsTheOutgoingHalf": range(25, 45),
}
# Transcripts cover the bugs that need an order of events that storms rarely produce.
STORIES = {
    "CommitsOldTerms": "old_term_is_not_counted.txt",
    "ForgetsTheOutgoingHalf": "joint_add_two.txt",
    "ForgetsItsPromise": "leases.txt",
    "TrustsClocksTooFar": "leases.txt",
    "ReadsWithoutAsking": "read_index_under_partition.txt",
    "AcknowledgesBeforeItWrites": "restarts_at_every_step.txt",
}


def test_every_seeded_bug_has_a_test() -> None:
    assert set(STORMS) | set(STORIES) == set(BUGS)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("bug", STORMS)
def test_a_storm_finds_the_bug(bug: str) -> None:
    caught = []
    for seed in STORMS[bug]:
        try:
            run_seed(seed, bug)
        except Exception as error:  # noqa: BLE001 - a damaged log or a failed assertion of the core is caught, too
            caught.append(error)
            break
    assert caught, f"no seed of {STORMS[bug]} showed {bug}"


@pytest.mark.parametrize("bug", STORIES)
def test_a_transcript_detects_the_bug(bug: str) -> None:
    text = (TRANSCRIPTS / STORIES[bug]).read_text()
    assert rewritten(text) == text
    try:
        told = rewritten(text, BUGS[bug])
    except AssertionError:
        return
    assert told != text


def test_a_failing_seed_says_how_to_replay_it() -> None:
    with pytest.raises(AssertionError, match=r"replay: python -m tests\.simulation\.raft 0 3 ForgetsToWrite"):
        run_seed(0, "ForgetsToWrite")
