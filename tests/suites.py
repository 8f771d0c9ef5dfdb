"""Divides the tests into suites.

| suite | tests | run by |
| --- | --- | --- |
| `core` | the short tests in `CORE` | `make test` |
| `gate` | the other tests that decide whether a change lands (gate.py) | `make test-gate` |
| `short` | the short tests of every folder | `make check`, `make quick` and `make mutants` |
| `all` | every test | `make test-full`, in parts (parts.py) |
"""

import os
from pathlib import Path

import pytest

from tests import gate, needs

SUITES = ("core", "gate", "short", "all")
JOURNEYS = "tests/cluster/journeys"
CLUSTER_FOLDERS = ("tests/cluster", "tests/released")
# Folders and files. `make test` is a new user's first command, so the costly tests of these subjects are in the gate.
CORE = (
    "tests/unit/manager/raft",
    "tests/unit/manager/store",
    "tests/unit/manager/eligibility",
    "tests/unit/manager/scheduler",
    "tests/unit/manager/orchestrator",
    "tests/unit/worker/tasks",
    "tests/unit/overlay/desired",
    "tests/unit/overlay/dns",
    "tests/unit/overlay/load_balancing",
    "tests/unit/overlay/policy",
    "tests/unit/overlay/wireguard",
    "tests/unit/stacks",
    "tests/simulation/raft/test_seeds.py",
    "tests/simulation/raft/test_membership_changes.py",
    "tests/simulation/orchestration/test_budget.py",
    "tests/simulation/orchestration/test_updates.py",
    JOURNEYS,
)
# The files in those folders that take more than a few CPU seconds.
NOT_CORE = (
    "tests/unit/manager/raft/test_node.py",
    "tests/unit/manager/raft/test_transactions_in_parts.py",
    "tests/unit/stacks/test_project_limits.py",
)


def _is_in(item: pytest.Item, *paths: str) -> bool:
    return any(gate.is_within(item.nodeid, path) for path in paths)


def is_short(item: pytest.Item) -> bool:
    """Whether the test is not marked `slow`, and needs neither a lab of its own nor a tool of `make setup`."""
    if item.get_closest_marker("slow") or (_is_in(item, *CLUSTER_FOLDERS) and not _is_in(item, JOURNEYS)):
        return False
    return needs.BASIC.issuperset(needs.declared_by(item))


def _is_in_suite(item: pytest.Item, suite: str) -> bool:
    if suite == "all":
        return True
    if suite == "short":
        return is_short(item)
    is_core = _is_in(item, *CORE) and not _is_in(item, *NOT_CORE) and is_short(item)
    return is_core if suite == "core" else not is_core and gate.includes(item)


def _chosen_suite(config: pytest.Config) -> str:
    """Return `--suite`. Its default is "core", or "all" if the command line has paths or markers."""
    is_explicit = config.getoption("markexpr") or config.args_source is pytest.Config.ArgsSource.ARGS
    return config.getoption("suite") or ("all" if is_explicit else "core")


def excludes(config: pytest.Config, path: Path) -> bool:
    """Whether the chosen suite has no test in this file or folder, so that pytest need not import it."""
    suite, root = _chosen_suite(config), config.rootpath
    if suite == "gate":
        return gate.has_no_test_in(os.path.relpath(path, root))
    if suite != "core":
        return False
    is_in_core = any(path.is_relative_to(root / one) or (root / one).is_relative_to(path) for one in CORE)
    return not is_in_core or any(path == root / file for file in NOT_CORE)


def select(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the tests of the chosen suite."""
    suite, markers = _chosen_suite(config), config.getoption("markexpr")
    selected, deselected = [], []
    for item in items:
        is_extra = item.get_closest_marker("soak") and "soak" not in markers
        if is_extra or not _is_in_suite(item, suite):
            deselected.append(item)
        else:
            selected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
