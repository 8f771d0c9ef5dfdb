"""A dispatcher and a machine with a worker. The machine is cleaned up after the test."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.cluster.worker.machine import Machine, OneWorkerCluster
from tests.unit.manager.dispatcher.swarm import DispatcherSwarm


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[OneWorkerCluster]:
    machine = Machine(tmp_path)
    try:
        swarm = DispatcherSwarm(tmp_path, period=5.0, host=machine.gateway)
        async with swarm.serving():
            await swarm.node("w1")
            try:
                yield OneWorkerCluster(swarm, machine)
            finally:
                await machine.end()
    finally:
        machine.close()
