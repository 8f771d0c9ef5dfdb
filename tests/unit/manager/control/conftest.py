"""A cluster that has begun, for every test of the control API."""

import pytest

from tests.unit.manager.control.cluster import Cluster
from tests.unit.manager.control.users import Swarm, with_users


@pytest.fixture
async def cluster() -> Cluster:
    """The swarm's first node, m1, is its only one."""
    made = Cluster()
    await made.begin()
    return made


@pytest.fixture
async def swarm(cluster: Cluster) -> Swarm:
    """The cluster with a viewer, the operator ann, and ben and cy, who are limited to stacks."""
    return await with_users(cluster)
