"""A table of situations fails in words, and refuses a row that a reader could not follow."""

import pytest

from tests.unit.manager.orchestrator.situations import check
from tests.unit.manager.orchestrator.traits import TRAITS


def test_a_failing_row_prints_its_rule_and_its_situation_in_words():
    table = """
        # The first rule.
        task | 1

        # The second rule.
        task=slot2,created-41s-ago | nothing
    """
    with pytest.raises(AssertionError) as failure:
        check(table, lambda case: case.task.slot)
    assert str(failure.value).splitlines()[2:] == [
        "rule: The second rule.",
        "row: task=slot2,created-41s-ago",
        "  n1 is ready",
        "  web has one replica",
        "  task is in slot 2; was created 41s ago",
        "expected: nothing",
        "but got: 2",
    ]


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ("task | nothing", "no rule"),
        ("# A rule.\ntask |", "write `nothing`"),
        ("# A rule.\ntask=slot:2 | nothing", "has 0 definitions"),
    ],
)
def test_a_row_needs_a_rule_a_result_and_known_traits(table, message):
    with pytest.raises((AssertionError, LookupError), match=message):
        check(table, lambda case: "")


def test_no_trait_is_defined_twice():
    for traits in TRAITS.values():
        names = [trait.name for trait in traits]
        assert [name for name in names if names.count(name) > 1] == []
