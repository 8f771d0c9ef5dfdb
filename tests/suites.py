"""Divides the tests between `make test` (the suite "short") and `make test-slow` (the suite "slow")."""

import pytest

from tests import needs

SUITES = ("short", "slow", "all")
JOURNEYS = "tests/cluster/journeys"
CLUSTER_FOLDERS = ("tests/cluster", "tests/released")


def suite_of(item: pytest.Item) -> str:
    """Return the one suite that runs this test."""
    if item.get_closest_marker("slow"):
        return "slow"
    if item.nodeid.startswith(CLUSTER_FOLDERS) and not item.nodeid.startswith(JOURNEYS):
        return "slow"
    return "short" if needs.BASIC.issuperset(needs.declared_by(item)) else "slow"


def select(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tests of `--suite`. Its default is "short", or "all" if the command line has paths or markers."""
    markers = config.getoption("markexpr")
    is_explicit = markers or config.args_source is pytest.Config.ArgsSource.ARGS
    suite = config.getoption("suite") or ("all" if is_explicit else "short")
    selected, deselected = [], []
    for item in items:
        is_extra = item.get_closest_marker("soak") and "soak" not in markers
        if is_extra or suite not in ("all", suite_of(item)):
            deselected.append(item)
        else:
            selected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
