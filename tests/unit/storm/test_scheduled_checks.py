"""Verifies that the storm test's checks of its scheduled job and its notifier detect violations."""

import pytest

from flota.manager.operations.services.runs import pass_over
from flota.v1.objects_pb2 import ScheduleStatus
from flota.v1.schedules_pb2 import JobRun
from tests.storm.record import Event, Record
from tests.storm.schedules import Observed, note_history, notices_repeated, scheduled_times_lost_or_doubled


@pytest.mark.parametrize(
    ("states", "ran", "finding"),
    [
        ({10: "succeeded", 20: "missed", 40: "succeeded"}, [10, 40], ""),
        ({10: "succeeded"}, [10, 10], "made 2 times"),
        ({10: "succeeded"}, [], "was not made"),
        ({10: "succeeded", 30: "succeeded"}, [10, 30], "not in the history"),
    ],
)
def test_a_repeated_lost_or_unrecorded_scheduled_run_is_a_finding(states, ran, finding):
    found = [text for _, text in scheduled_times_lost_or_doubled(Record(scheduled=Observed(states, ran)))]
    assert [finding in text for text in found] == [True] * bool(finding)


@pytest.mark.parametrize(("skipped", "lost"), [((20, 50), 0), ((50,), 3)])
def test_skipped_runs_merged_into_one_history_entry_do_not_count_as_lost(skipped, lost):
    status, states = ScheduleStatus(active=JobRun(planned_at={"seconds": 10})), {}
    for scheduled_time in skipped:
        pass_over(status, JobRun.STATE_SKIPPED, scheduled_time, "the run before was still going")
    note_history(states, status)
    assert len(list(scheduled_times_lost_or_doubled(Record(scheduled=Observed(states))))) == lost


@pytest.mark.parametrize(("sync_time", "lost"), [(0, [20, 30, 40]), (1.25, [30, 40]), (3.5, [40])])
def test_slow_disks_excuse_skipped_runs_only_until_the_earlier_run_is_stored(sync_time, lost):
    observed = Observed({10: "succeeded", 20: "skipped", 40: "skipped"}, [10], [10.5])
    record = Record(scheduled=observed, events=[Event("slow disks", 10, 50, sync_time=sync_time)], began=5)
    assert [moment for moment, _ in scheduled_times_lost_or_doubled(record)] == lost


@pytest.mark.parametrize(("listed", "lost"), [({-80: "missed"}, 0), ({-200: "missed"}, 1)])
def test_a_history_entry_may_carry_the_time_of_a_clock_that_was_behind(listed, lost):
    observed = Observed({10: "succeeded", 30: "succeeded"} | listed, [10, 30])
    record = Record(scheduled=observed, events=[Event("the clock is behind", 12, 34, clock_ahead=-100)], began=5)
    assert len(list(scheduled_times_lost_or_doubled(record))) == lost


@pytest.mark.parametrize(
    ("lines", "count"),
    [
        (["a", "Resolved: a", "a"], 0),
        (["a", "a"], 1),
        (["Resolved: a"], 1),
        (["a", "  Severity: warning", "b", "  Severity: warning"], 0),
        (["node a late", "Escalated: node a lost", "Resolved: node a lost", "node a late"], 0),
        (["a", "  Consequence: b", "Resolved: b", "Resolved: c"], 1),
    ],
)
def test_a_repeated_notice_or_an_unmatched_resolution_is_a_finding(lines, count):
    assert len(list(notices_repeated(Record(scheduled=Observed(notices=list(enumerate(lines))))))) == count
