"""The history of problems: what it records, and its bounds."""

import pytest

from flota.manager.problems.history import MAX_ENDED, MAX_OF_ONE_PROBLEM, HistoryUpdate
from flota.v1.problems_pb2 import Problem

WEEK = 7 * 86400


class History:
    def __init__(self):
        self.stored = {}

    def at(self, now, *problems):
        """Apply the list of problems, and return the number of writes."""
        update = HistoryUpdate(self.stored.values(), now)
        for one in problems:
            update.observe(one)
        changed, removed = update.finish()
        self.stored |= {entry.id: entry for entry in changed}
        for id in removed:
            del self.stored[id]
        return len(changed) + len(removed)

    def periods(self):
        return sorted((one.start.seconds, one.end.seconds, one.occurrences) for one in self.stored.values())


def problem(since=0, **fields):
    usual = {"id": "web", "code": "service-replicas", "severity": "SEVERITY_WARNING", "text": "web is down"}
    return Problem(since={"seconds": since}, **usual | fields)


@pytest.mark.parametrize(
    ("fields", "is_recorded"),
    [
        # Every failure is recorded, also one that raises no alarm.
        ({"pending": True}, True),
        ({"acknowledgement": {"by": "ann"}}, True),
        # Requested work is recorded only if it lasts, and advice never.
        ({"planned": True, "pending": True}, False),
        ({"planned": True}, True),
        ({"severity": "SEVERITY_ADVICE"}, False),
    ],
)
def test_failures_are_recorded(fields, is_recorded):
    assert History().at(0, problem(**fields)) == is_recorded


def test_an_entry_expires_a_week_after_its_end():
    history = History()
    history.at(0, problem())
    assert history.at(2 * WEEK, problem()) == 0
    history.at(2 * WEEK)
    history.at(3 * WEEK)
    assert history.periods() == [(0, 2 * WEEK, 1)]
    history.at(3 * WEEK + 1)
    assert history.periods() == []


@pytest.mark.parametrize(("interval", "entries"), [(20, 1), (100, MAX_OF_ONE_PROBLEM)])
def test_a_flapping_problem_keeps_its_period_and_count_in_few_entries(interval, entries):
    history = History()
    for now in range(0, 200 * interval, interval):
        history.at(now, problem(now))
        history.at(now + 5)
    starts, ends, counts = zip(*history.periods(), strict=True)
    assert (len(starts), starts[0], ends[-1], sum(counts)) == (entries, 0, 199 * interval + 5, 200)


def test_an_outage_keeps_its_times_when_the_problem_flaps_hours_later():
    history = History()
    history.at(0, problem())
    history.at(600)
    for now in range(10_000, 20_000, 100):
        writes = history.at(now, problem(now)) + history.at(now + 5)
        assert writes <= 4
    assert history.periods()[0] == (0, 600, 1)
    assert history.periods()[-10:] == [(at, at + 5, 1) for at in range(19_000, 20_000, 100)]


def test_new_reasons_and_the_worst_state_are_kept_but_changing_figures_cause_no_write():
    history = History()
    history.at(0, problem(text="2 of 3"))
    history.at(1, problem(text="2 of 3: out of memory"))
    assert history.at(2, problem(text="1 of 3: out of memory")) == 0
    history.at(3, problem(text="0 of 3: node is down", severity="SEVERITY_CRITICAL"))
    assert history.at(4, problem(text="2 of 3")) == 0
    (entry,) = history.stored.values()
    assert entry.texts == ["0 of 3: node is down", "2 of 3: out of memory"]
    assert entry.severity == Problem.SEVERITY_CRITICAL


def test_many_consequences_do_not_displace_their_cause():
    history = History()
    history.at(0, problem(id="w1", code="node-down"))
    history.at(10, *(problem(10, id=f"web{number}") for number in range(MAX_ENDED + 50)))
    history.at(20)
    assert len(history.stored) == MAX_ENDED
    assert history.periods()[0] == (0, 10, 1)


def test_a_consequence_keeps_its_cause_when_it_outlasts_it():
    history = History()
    history.at(0, problem())
    history.at(1, problem(id="n", code="node-down", name="w1"), problem(cause="n"))
    history.at(2, problem())
    assert [entry.cause for entry in history.stored.values()] == ["node-down w1", ""]


def test_of_two_causes_the_one_that_began_first_is_kept():
    history = History()
    node = problem(0, id="n", code="node-down", name="db1")
    volume = problem(10, id="v", code="volume-lost", name="web")
    history.at(10, volume, problem(cause="v"), node)
    history.at(30, node, problem(cause="n"), volume)
    assert history.at(40, volume, problem(cause="v"), node) == 0
    history.at(50, volume, problem(cause="v"))
    assert history.stored["web service-replicas 1"].cause == "node-down db1"
