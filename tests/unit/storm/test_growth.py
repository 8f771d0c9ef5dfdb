"""Leak detection in the storm's simulated year."""

import pytest

from tests.storm import growth

KEY = ("m1", "descriptors", "manager")


def samples(counts, key=KEY):
    return [{key: count} for count in counts]


def by_quarter(*levels):
    return [level for level in levels for _ in range(6)]


@pytest.mark.parametrize(
    "counts",
    [
        pytest.param(range(40, 64), id="one at each step"),
        pytest.param(by_quarter(40, 43, 46, 49), id="one at each rotation"),
        pytest.param(by_quarter(40, 400, 403, 406), id="beside a cache that fills"),
        pytest.param(by_quarter(90, 40, 50, 60), id="after a busy start"),
        pytest.param([40 + step + 500 * (step % 6 == 0) for step in range(24)], id="below peaks"),
    ],
)
def test_a_leak_is_found(counts):
    assert len(list(growth.findings(samples(counts)))) == 1


@pytest.mark.parametrize(
    "counts",
    [
        pytest.param([40] * 24, id="constant"),
        pytest.param([min(40 + 10 * step, 160) for step in range(24)], id="a pool reaches its limit"),
        pytest.param(by_quarter(40, 40, 40, 80), id="a first use"),
        pytest.param([40 + 30 * (step % 6) for step in range(24)], id="collected now and then"),
        pytest.param([40 + 10 * step * (step % 6 == 0) for step in range(24)], id="peaks"),
        pytest.param(by_quarter(40, 42, 44, 46), id="within the tolerance"),
    ],
)
def test_growth_that_levels_off_is_not_a_finding(counts):
    assert list(growth.findings(samples(counts))) == []


def test_a_finding_names_its_location_and_counts_missing_samples_as_zero():
    found = growth.findings([{}] * 12 + samples(by_quarter(20, 40), ("w1", "files", "state/tasks")))
    assert list(found) == ["w1: files in its state/tasks, by quarter: 0, 0, 20, 40"]


def test_too_few_samples_check_nothing():
    assert growth.levels(samples([1, 2, 3])) == {}


def test_the_table_shows_the_node_that_grew_most():
    both = [{KEY: 90, ("m2", *KEY[1:]): count} for count in by_quarter(10, 20, 30, 40)]
    assert growth.table(both).splitlines()[1].split() == ["manager:", "descriptors", "m2", "10", "20", "30", "40"]
