"""Verifies that the storm test's check of its followed stack detects violations."""

import pytest

from tests.storm.following import Pushes, commits_doubled
from tests.storm.record import Record


@pytest.mark.parametrize(("last", "count"), [("commit b", 0), ("rollback to 1", 0), ("commit a", 1)])
def test_only_a_commit_deployed_twice_is_a_finding(last, count):
    deploys = {1: (0.0, "commit a"), 2: (1.0, "rollback to 1"), 3: (2.0, last)}
    assert len(list(commits_doubled(Record(pushes=Pushes(deploys))))) == count
