"""A git server, and the form that follows its repository."""

import pytest

from flota.manager.controllers.git_sync.loop import FollowedStacks
from flota.v1.following_pb2 import FollowStackRequest
from tests.simulation.orchestration.followed import Servers
from tests.unit.dashboard.conftest import Site

FORM = {"name": "shop", "url": "git://git.test/shop", "branch": "main", "back": "/follow"}
WEB = "services: {web: {image: 'web:1'}}"


@pytest.fixture
def git(daemon) -> Servers:
    servers = Servers()
    servers.build_seconds = 0
    servers.push(WEB)
    daemon.control.followed = FollowedStacks(daemon.operations, servers, daemon.control.followers, lambda _: False)
    return servers


async def follow(site: Site, **settings) -> None:
    spec = {"url": FORM["url"], "branch": "main", **settings}
    await site.cluster.session.control.FollowStack(FollowStackRequest(name="shop", spec=spec))
