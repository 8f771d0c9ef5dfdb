"""A swarm for each test."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.manager.dispatcher.swarm import DispatcherSwarm


@pytest.fixture
async def swarm(tmp_path: Path) -> AsyncIterator[DispatcherSwarm]:
    async with DispatcherSwarm(tmp_path).serving() as swarm:
        yield swarm
