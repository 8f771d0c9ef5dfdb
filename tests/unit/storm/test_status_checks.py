"""The storm's checks of `flota status` and of the nodes' logs report real violations and nothing else."""

import subprocess
import sys
from dataclasses import replace

import pytest

from tests.storm import logs, status
from tests.storm.record import Deploy, Event, Record, Request
from tests.storm.releases import Released, Version
from tests.storm.status import Listed, Reading

NODE_DOWN = Listed("node-down", "node", "w1", "node w1 is lost")
ROLLED_BACK = Listed("update-failed", "service", "web", "the update of service web was rolled back")


def readings(*with_problem, until=300, problem=NODE_DOWN):
    """Return one status reading every five seconds. Readings within the (from, to) ranges list `problem`."""
    return [
        Reading(at, (problem,) if any(start <= at <= end for start, end in with_problem) else ())
        for at in range(0, until, 5)
    ]


def failing(start, end, every=1, node="w1"):
    return [Request(node, at, at + 0.1, "refused") for at in range(start, end, every)]


@pytest.mark.parametrize(
    ("count", "requests", "named"),
    [
        (1, failing(10, 80), ()),
        (1, failing(10, 250), ()),
        (1, failing(10, 100, every=10), ()),
        (2, failing(10, 80) + failing(10, 80, node="w2"), ()),
        (1, failing(10, 200), [(0, 30)]),
        (0, failing(10, 65), ()),
        (0, failing(10, 50) + failing(80, 120), ()),
        (0, failing(10, 200), [(60, 200)]),
        (0, [Request("w1", at, at + 0.1, "") for at in range(200)], ()),
    ],
)
def test_failed_requests_count_after_a_minute_without_a_listed_problem(count, requests, named):
    record = Record(began=0.0, requests=requests, readings=readings(*named))
    assert len(list(status.failures_unreported(record))) == count


@pytest.mark.parametrize(
    ("count", "problem"),
    [
        (1, ROLLED_BACK),
        (1, Listed("route-no-backend", "service", "neighbour1-0", "")),
        (0, Listed("route-no-backend", "service", "web", "")),
    ],
)
def test_only_a_problem_that_may_be_the_cause_excuses_an_outage(count, problem):
    record = Record(began=0.0, requests=failing(10, 200), readings=readings((0, 300), problem=problem))
    assert len(list(status.failures_unreported(record))) == count


@pytest.mark.parametrize(
    ("count", "verdicts"), [(0, ["completed", "rollback_completed"]), (1, ["rollback_completed", "completed"]), (1, [])]
)
def test_a_failed_update_may_stay_listed_only_if_it_was_the_last(count, verdicts):
    deploys = [Deploy("web", "v1", False, 0.0, 1.0, verdict) for verdict in verdicts]
    record = Record(well_at=100.0, deploys=deploys, readings=readings((0, 300), problem=ROLLED_BACK))
    assert len(list(status.problems_lingering(record))) == count


@pytest.mark.parametrize(("count", "pause", "named"), [(1, 70, ()), (0, 50, ()), (0, 70, [(40, 80)])])
def test_a_database_that_accepts_no_rows_counts_like_failed_requests(count, pause, named):
    rows = {f"row{at}": float(at) for at in (*range(10), *range(10 + pause, 200))}
    record = Record(began=0.0, acknowledged=rows, readings=readings(*named))
    assert len(list(status.failures_unreported(record))) == count


@pytest.mark.parametrize(("count", "listed_until"), [(1, 300), (1, 220), (0, 215), (0, 0)])
def test_a_problem_counts_if_it_is_still_listed_two_minutes_after_recovery(count, listed_until):
    record = Record(began=0.0, well_at=100.0, readings=readings((0, listed_until)))
    assert len(list(status.problems_lingering(record))) == count


@pytest.mark.parametrize(
    ("cleared", "listed_until", "read_until"), [(False, 0, 100), (False, 300, 200), (True, 120, 130), (True, 300, 225)]
)
def test_the_storm_waits_until_the_list_is_empty_or_two_minutes_have_passed(cleared, listed_until, read_until):
    record = Record(well_at=100.0, readings=readings((0, listed_until), until=read_until))
    assert status.has_cleared(record) == cleared


@pytest.mark.parametrize(
    ("count", "until", "problem"),
    [(0, 200, NODE_DOWN), (1, 200, replace(NODE_DOWN, is_alarm=False)), (1, 200, ROLLED_BACK), (0, 70, ROLLED_BACK)],
)
def test_an_outage_of_any_load_generator_needs_an_alarm(count, until, problem):
    routed = Released(failed_requests=[(at, "elastic", "w1") for at in range(10, until)])
    for failed in ({"requests": failing(10, until)}, {"released": routed}):
        record = Record(began=0.0, readings=readings((75, 300), problem=problem), **failed)
        assert len(list(status.outages_without_alarm(record))) == count


SHORT = Listed("service-replicas", "service", "web", "service web has 0 of 4 replicas")


@pytest.mark.parametrize(
    ("count", "problem", "happened"),
    [
        (1, SHORT, {}),
        (0, replace(SHORT, is_alarm=False), {}),
        (0, SHORT, {"requests": failing(150, 200)}),
        (1, replace(SHORT, name="single"), {"requests": failing(150, 200)}),
        (0, SHORT, {"events": [Event("cut", 130, 150, silent=("w1",))]}),
        (1, SHORT, {"events": [Event("cut", 10, 30, silent=("w1",)), Event("crash", 210, 211, disturbs=True)]}),
        (1, SHORT, {"events": [Event("update", 150, 151)], "deploys": [Deploy("web", "v1", False, 150)]}),
        (0, ROLLED_BACK, {"deploys": [Deploy("web", "broken1", True, 190, 199)]}),
        (1, ROLLED_BACK, {"deploys": [Deploy("db", "broken1", True, 190, 199)]}),
        (0, replace(ROLLED_BACK, name="gated"), {"released": Released(versions=[Version("errors2", 180)])}),
        (1, replace(ROLLED_BACK, name="gated"), {"released": Released(versions=[Version("good1", 180)])}),
    ],
)
def test_an_alarm_needs_a_recent_outage_or_fault(count, problem, happened):
    record = Record(began=0.0, readings=readings((200, 300), problem=problem), **happened)
    assert len(list(status.alarms_without_harm(record))) == count


_LOGGING = """
import structlog
from flota.base.logging import configure
configure("manager", "m1")
structlog.get_logger().warning("an exception is not logged here")
try:
    {}["defect"]
except KeyError:
    structlog.get_logger().exception("call failed")
raise ValueError
"""


def test_exceptions_are_found_in_the_form_in_which_flota_logs_them():
    log = subprocess.run([sys.executable, "-c", _LOGGING], capture_output=True, text=True, check=False).stderr
    (logged_at, logged), (uncaught_at, uncaught) = logs.exceptions(log)
    assert logged.startswith("call failed: KeyError: 'defect' at ")
    assert (logged_at > 0, uncaught_at, uncaught) == (True, None, "Traceback (most recent call last):")
