"""A dispatcher and a machine with a worker. The machine is cleaned up after the test."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.cluster.worker.machine import Cluster, Machine
from tests.unit.manager.dispatcher.swarm import Swarm


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    machine = Machine(tmp_path)
    try:
        swarm = Swarm(tmp_path, period=5.0, host=machine.gateway)
        async with swarm.serving():
            await swarm.node("w1")
            try:
                yield Cluster(swarm, machine)
            finally:
                await machine.end()
    finally:
        machine.close()
