"""The nodes of these tests are forked: there are hundreds, and imports would take most of their time."""

from functools import partial

import pytest

from tests.cluster import forking
from tests.cluster.overlay.machines import Node


@pytest.fixture(autouse=True)
def _forked_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Node, "spawn", staticmethod(partial(forking.Process, "tests.cluster.overlay.node")))
