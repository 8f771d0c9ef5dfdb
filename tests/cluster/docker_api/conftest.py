"""A shared swarm for the tests that need only one manager."""

from collections.abc import Iterator
from typing import Any

import docker
import pytest

from flota.lab import Lab
from tests.cluster.labs import lab_up
from tests.cluster.waiting import wait_until


@pytest.fixture(scope="session")
def swarm() -> Iterator[Lab]:
    """A swarm of one manager. Tests that use it belong to the xdist group `gateway`."""
    with lab_up(managers=1, workers=0) as lab:
        yield lab


@pytest.fixture
def client(swarm: Lab) -> Iterator[Any]:
    """A docker-py client of the manager. All services are removed after the test."""
    made = docker.DockerClient(base_url=f"unix://{swarm.nodes['m1'].run_directory}/flota/docker.sock", timeout=60)
    yield made
    for service in made.services.list():
        service.remove()
    wait_until(lambda: made.api.containers() == [], "no containers")
    made.close()
