"""Fixtures for the tests of users and their sessions."""

import pytest

from tests.unit.manager.access.team import Team
from tests.unit.manager.control.cluster import ControlPlane


@pytest.fixture
async def team() -> Team:
    """A swarm without users, whose dashboard has a route and single sign-on."""
    cluster = ControlPlane()
    await cluster.begin()
    team = Team(cluster)
    await team.route_dashboard()
    return team
