"""Every row of the storm's tables has a seeded bug, and every seeded bug still applies to the code."""

import re
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.storm import checks, volumes, week, year
from tests.storm.bugs import STORMS

BUGS = [(seeded.part, bug) for seeded in STORMS.values() for bug in seeded.bugs]
TABLES = {"services": checks.ROWS, "volumes": volumes.ROWS, "releases": week.ROWS, "year": year.ROWS}


def test_every_row_has_a_seeded_bug():
    proven = {row for part, bug in BUGS for row in TABLES[part] if re.match(bug.row, row.title)}
    assert [row.title for rows in TABLES.values() for row in rows if row not in proven] == []


@pytest.mark.parametrize("bug", [bug for _, bug in BUGS], ids=lambda bug: bug.name)
def test_the_bug_applies_to_the_code(bug):
    source = Path(find_spec(f"flota.{bug.module}").origin).read_text()
    assert source.count(bug.old) == 1, "the code has changed: adapt this bug in tests/storm/bugs.py"
    compile(source.replace(bug.old, bug.new), bug.module, "exec")


def test_the_short_history_patches_of_the_simulated_year_still_apply():
    for module, [(old, _)] in year.SHORT_HISTORY.items():
        assert Path(find_spec(module).origin).read_text().count(old) == 1
