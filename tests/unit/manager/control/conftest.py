"""Fixtures that provide an initialized cluster to the control API tests."""

import pytest

from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.control.users import SwarmWithUsers, with_users


@pytest.fixture
async def cluster() -> ControlPlane:
    """A cluster with the single node m1."""
    made = ControlPlane()
    await made.begin()
    return made


@pytest.fixture
async def swarm(cluster: ControlPlane) -> SwarmWithUsers:
    """The cluster with a viewer, the operator ann, and ben and cy, who are limited to stacks."""
    return await with_users(cluster)
