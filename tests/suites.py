"""Divides the tests into suites.

| suite | tests | run by |
| --- | --- | --- |
| `core` | the short tests in `CORE_FOLDERS` | `make test` |
| `slow` | all tests that are not in `core` | `make test-slow` |
| `short` | the short tests of every folder | `make check`, `make quick` and `make mutants` |
"""

from pathlib import Path

import pytest

from tests import needs

SUITES = ("core", "slow", "short", "all")
JOURNEYS = "tests/cluster/journeys"
CLUSTER_FOLDERS = ("tests/cluster", "tests/released")
CORE_FOLDERS = (
    "tests/unit/manager/raft",
    "tests/unit/manager/store",
    "tests/unit/manager/eligibility",
    "tests/unit/manager/scheduler",
    "tests/unit/manager/orchestrator",
    "tests/unit/worker/tasks",
    "tests/unit/overlay",
    "tests/unit/stacks",
    "tests/simulation/raft",
    "tests/simulation/orchestration",
    JOURNEYS,
)


def _is_in(item: pytest.Item, *folders: str) -> bool:
    return item.nodeid.startswith(tuple(f"{folder}/" for folder in folders))


def is_short(item: pytest.Item) -> bool:
    """Whether the test is not marked `slow`, and needs neither a lab of its own nor a tool of `make setup`."""
    if item.get_closest_marker("slow") or (_is_in(item, *CLUSTER_FOLDERS) and not _is_in(item, JOURNEYS)):
        return False
    return needs.BASIC.issuperset(needs.declared_by(item))


def _suites_of(item: pytest.Item) -> tuple[str, ...]:
    if not is_short(item):
        return "all", "slow"
    return "all", "short", "core" if _is_in(item, *CORE_FOLDERS) else "slow"


def _chosen_suite(config: pytest.Config) -> str:
    """Return `--suite`. Its default is "core", or "all" if the command line has paths or markers."""
    is_explicit = config.getoption("markexpr") or config.args_source is pytest.Config.ArgsSource.ARGS
    return config.getoption("suite") or ("all" if is_explicit else "core")


def excludes(config: pytest.Config, path: Path) -> bool:
    """Whether the chosen suite has no test in this file or folder, so that pytest need not import it."""
    if _chosen_suite(config) != "core":
        return False
    folders = (config.rootpath / folder for folder in CORE_FOLDERS)
    return not any(path.is_relative_to(folder) or folder.is_relative_to(path) for folder in folders)


def select(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tests of the chosen suite."""
    suite, markers = _chosen_suite(config), config.getoption("markexpr")
    selected, deselected = [], []
    for item in items:
        is_extra = item.get_closest_marker("soak") and "soak" not in markers
        if is_extra or suite not in _suites_of(item):
            deselected.append(item)
        else:
            selected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
