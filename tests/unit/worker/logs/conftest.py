"""The fixture of the tests that ship logs."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from flota.worker.logs.shipping import destination
from tests.unit.worker.logs.shipping_node import Node


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(destination, "_FIRST_PAUSE", 0.01)
    monkeypatch.setattr(destination, "_MAX_PAUSE", 0.05)
    made = Node(tmp_path)
    await made.shipper.start()
    yield made
    await made.shipper.stop()
