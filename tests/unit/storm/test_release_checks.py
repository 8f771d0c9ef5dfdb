"""The storm's checks of release commands, canaries and autoscaling can fail."""

import pytest

from tests.storm.record import Event, Record
from tests.storm.releases import Released, Step, Version, canaries_misjudged, load_not_followed, releases_bypassed

FAULT = Event("cut", 5, 100, silent=("w1",))


@pytest.mark.parametrize(
    ("starts", "count"), [("release released canary replica", 0), ("release release", 1), ("release replica", 1)]
)
def test_a_repeated_or_bypassed_release_command_is_a_finding(starts, count):
    released = Released(starts=[(1.0, "good1", what) for what in starts.split()])
    assert len(list(releases_bypassed(Record(released=released)))) == count


@pytest.mark.parametrize(
    ("released", "events", "count"),
    [
        (Released(starts=[(1, "errors1", "canary")], versions=[Version("errors1", 0, 9, "is worse")]), [], 0),
        (Released(versions=[Version("errors1", 0, 9, "too few")]), [], 1),
        (Released(starts=[(1, "errors1", "replica")]), [FAULT], 1),
        (Released(versions=[Version("good1", 0, 9, "5xx")]), [], 1),
        (Released(versions=[Version("good1", 0, 9, "too few")]), [FAULT], 0),
        (Released(versions=[Version("good1", 0)]), [FAULT], 1),
    ],
)
def test_a_wrong_or_missing_canary_verdict_is_a_finding(released, events, count):
    assert len(list(canaries_misjudged(Record(released=released, events=events)))) == count


@pytest.mark.parametrize(
    ("step", "events", "count"),
    [(Step(3, 0, 9), [], 0), (Step(3, 0, 150), [], 1), (Step(3, 0, 150), [FAULT], 0), (Step(3, 0), [FAULT], 1)],
)
def test_slow_or_missing_autoscaling_is_a_finding(step, events, count):
    assert len(list(load_not_followed(Record(released=Released(steps=[step]), events=events)))) == count
