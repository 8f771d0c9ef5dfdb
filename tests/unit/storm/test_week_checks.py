"""Each check of the storm's part `releases` can fail."""

import pytest

from tests.storm import checks
from tests.storm.week import ROWS, Note, WeekRecord

GOOD = [Note(1, "db", 2, "start"), Note(2, "migration", 2, "done"), Note(3, "web", 2, "start")]


def findings(notes=(), comparison=""):
    record = WeekRecord(notes=[*GOOD, *notes], stops=[(10, 20)], comparisons=[(4, comparison)])
    return [row.title for row in ROWS if list(row.check(record))], checks.report(record, ROWS)[1]


def test_a_good_week_has_no_findings():
    assert findings() == ([], True)


@pytest.mark.parametrize(
    ("notes", "comparison", "title"),
    [
        ([Note(4, "migration", 3, "start"), Note(5, "worker", 3, "start")], "", "new code without its migration"),
        ([Note(4, "db", 1, "start")], "", "downgrades of the database"),
        ([Note(15, "web", 2, "start")], "", "starts of a service that was stopped by hand"),
        ([], "synced, but nothing runs", "states shown that were not true"),
    ],
)
def test_each_violation_is_found(notes, comparison, title):
    assert findings(notes, comparison) == ([title], False)
