"""Fixtures that provide an initialized cluster to the control API tests."""

import pytest

from tests.unit.manager.control.cluster import Cluster
from tests.unit.manager.control.users import Swarm, with_users


@pytest.fixture
async def cluster() -> Cluster:
    """A cluster with the single node m1."""
    made = Cluster()
    await made.begin()
    return made


@pytest.fixture
async def swarm(cluster: Cluster) -> Swarm:
    """The cluster with a viewer, the operator ann, and ben and cy, who are limited to stacks."""
    return await with_users(cluster)
