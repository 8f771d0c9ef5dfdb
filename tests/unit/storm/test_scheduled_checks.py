"""The storm's checks of its scheduled job and its notifier can fail."""

import pytest

from tests.storm.record import Record
from tests.storm.schedules import Observed, instants_lost_or_doubled, notices_repeated


@pytest.mark.parametrize(
    ("states", "ran", "finding"),
    [
        ({10: "succeeded", 20: "missed", 40: "succeeded"}, [10, 40], ""),
        ({10: "succeeded"}, [10, 10], "made 2 times"),
        ({10: "succeeded"}, [], "was not made"),
        ({10: "succeeded", 30: "succeeded"}, [10, 30], "not in the history"),
    ],
)
def test_instants(states, ran, finding):
    found = [text for _, text in instants_lost_or_doubled(Record(scheduled=Observed(states, ran)))]
    assert [finding in text for text in found] == [True] * bool(finding)


@pytest.mark.parametrize(("lines", "count"), [(["a", "Resolved: a", "a"], 0), (["a", "a"], 1), (["Resolved: a"], 1)])
def test_notices(lines, count):
    assert len(list(notices_repeated(Record(scheduled=Observed(notices=list(enumerate(lines))))))) == count
