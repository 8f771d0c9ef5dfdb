"""A shared swarm for the tests that need only one manager."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import docker
import pytest

from flota.lab import Lab
from tests.cluster.labs import SharedLab
from tests.cluster.waiting import wait_until


@pytest.fixture(scope="session")
def _gateway_lab() -> Iterator[SharedLab]:
    with closing(SharedLab("_gateway_lab", managers=1, workers=0)) as shared:
        yield shared


@pytest.fixture
def swarm(_gateway_lab: SharedLab, request: pytest.FixtureRequest) -> Iterator[Lab]:
    """A swarm of one manager. Tests that use it belong to the xdist group `gateway`."""
    with _gateway_lab.used_by(request.node) as lab:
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
