"""Each storm check detects its kind of violation, and reports nothing for a clean run."""

import math
from dataclasses import replace

import pytest

from tests.storm import checks
from tests.storm.record import Deploy, Event, Record, Request, Run


def run(name, node="w1", started=0.0, told=None, ended=math.inf, status=None, version="v0"):
    service, slot = name.split(".")
    return Run(f"{name}{node}{started}", service, slot, node, version, started, told, ended, status)


def stopped(name, at=50.0, **more):
    return run(name, told=at, ended=at + 3, status=0, **more)


def crashed(name, at):
    return replace(run(name, ended=at), crashed=True)


def cut(seconds):
    return Event("cut", 40.0, 40.0 + seconds, silent=("w1",), away=("w1",), disturbs=True)


def record(*runs, **more):
    return Record(began=0.0, runs={one.id: one for one in runs}, **more)


DRAIN = Event("drain", 40.0, 60.0, drained=("w1",))
POWER = Event("power", 50.0, 60.0, powerless=("w1",))
ROLLED_BACK = Deploy("web", "v0", False, 0, 30, "rollback_completed")
SUCCEEDED = run("job1.0", started=38.0, ended=43.0, status=0)
BLACKOUT = Event("blackout", 50.0, 70.0, silent=("w1", "w2"), away=("w1",), powerless=("w1",))
ONE_NODE_OFF = Event("power", 50.0, 70.0, silent=("w1",), away=("w1",), powerless=("w1",))
NO_QUORUM = Event("quorum", 50.0, 70.0, silent=("w1",), away=("w1",), powerless=("w1",), ends_quorum=True)
KILLED, LATE = run("web.1", ended=50.5), [Request("w2", 60.0, 65.0, "timed out")]
AT_THE_CUT, BEFORE_THE_CUT = (Deploy("agent", "broken", True, began, began + 8) for began in (38.0, 30.0))
CASES = [
    (checks.stopped_without_need, 0, record(stopped("agent.0"), events=[cut(10)], deploys=[AT_THE_CUT])),
    (checks.stopped_without_need, 1, record(stopped("agent.0"), events=[cut(10)], deploys=[BEFORE_THE_CUT])),
    (checks.stopped_without_need, 1, record(stopped("agent.0", node="w2"), events=[cut(10)], deploys=[AT_THE_CUT])),
    (checks.stopped_without_need, 1, record(stopped("agent.0", 60.0), events=[cut(10)], deploys=[AT_THE_CUT])),
    (checks.requests_failed, 0, record(KILLED, requests=LATE, events=[BLACKOUT])),
    (checks.requests_failed, 1, record(KILLED, run("web.2", "w3"), requests=LATE, events=[BLACKOUT])),
    (checks.requests_failed, 1, record(KILLED, requests=LATE, events=[ONE_NODE_OFF])),
    (checks.requests_failed, 0, record(KILLED, requests=LATE, events=[NO_QUORUM])),
    (checks.requests_failed, 1, record(KILLED, run("web.2", "w3"), requests=LATE, events=[NO_QUORUM])),
    (checks.stopped_without_need, 1, record(stopped("agent.0"), run("agent.0", "w2"), events=[cut(10)])),
    (checks.stopped_without_need, 0, record(stopped("agent.0"), events=[DRAIN])),
    (checks.stopped_without_need, 1, record(stopped("web.1"), run("web.2"), events=[DRAIN])),
    (checks.stopped_without_need, 0, record(stopped("web.1"), run("web.1", "w2", 45.0))),
    (checks.stopped_without_need, 1, record(stopped("web.1"), run("web.1", "w2", 51.0))),
    (checks.stopped_without_need, 1, record(run("db.1", ended=50.0))),
    (checks.stopped_without_need, 0, record(run("db.1", ended=50.0), events=[POWER])),
    (checks.stopped_without_need, 0, record(stopped("db.1"), deploys=[Deploy("db", "v1", False, 45.0)])),
    (checks.stopped_without_need, 1, record(stopped("db.1"), deploys=[Deploy("db", "broken", True, 5.0, 20.0)])),
    (checks.two_writers, 1, record(stopped("db.1", 70.0), run("db.1", "w1", 71.0), events=[cut(30)])),
    (checks.two_writers, 0, record(stopped("db.1", 70.0), run("db.1", "w1", 73.0))),
    (checks.two_writers, 1, record(run("single.1"), run("single.1", "w2", 44.0), events=[cut(30)])),
    (checks.two_writers, 0, record(run("single.1"), run("single.1", "w2", 55.0), events=[cut(30)])),
    (checks.rows_lost, 1, record(acknowledged={"a": 1.0, "b": 2.0}, stored={"a", "c"})),
    (checks.jobs_run_twice, 1, record(SUCCEEDED, run("job1.0", "w2", 49.0), jobs=["job1"], events=[cut(8)])),
    (checks.jobs_run_twice, 0, record(SUCCEEDED, run("job1.0", "w2", 55.0), jobs=["job1"], events=[cut(30)])),
    (checks.requests_failed, 0, record(requests=[Request("w2", 42.0, 47.0, "timed out")], events=[cut(30)])),
    (checks.requests_failed, 1, record(requests=[Request("w2", 50.0, 55.0, "timed out")], events=[cut(30)])),
    (checks.requests_failed, 1, record(requests=[Request("w2", 41.0, 41.1, "refused")], events=[DRAIN])),
    (checks.updates_without_verdict, 1, record(deploys=[Deploy("web", "v1", False, 1.0)])),
    (checks.updates_without_verdict, 1, record(deploys=[Deploy("web", "v1", False, 1.0, 9.0, "completed")])),
    (checks.updates_without_verdict, 1, record(run("web.1"), deploys=[Deploy("web", "v0", True, 0, 9, "completed")])),
    (checks.updates_without_verdict, 0, record(run("web.1"), deploys=[Deploy("web", "v0", False, 0, 9, "completed")])),
    (checks.updates_without_verdict, 0, record(crashed("web.1", 2.0), deploys=[ROLLED_BACK])),
    (checks.updates_without_verdict, 1, record(crashed("web.1", 8.0), deploys=[ROLLED_BACK])),
]


@pytest.mark.parametrize(("check", "count", "happened"), CASES)
def test_a_check_counts_exactly_its_violations(check, count, happened):
    assert len(list(check(happened))) == count


def test_the_report_contains_a_timeline():
    text, well = checks.report(record(stopped("db.1"), events=[cut(10)]))
    assert not well
    assert "after 00:40.0 cut:\n    00:50.0 db.1" in text


def test_a_storm_in_which_nothing_ran_does_not_pass():
    text, well = checks.report(record())
    assert not well
    assert "nothing was checked" in text
