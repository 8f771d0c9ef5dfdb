"""A dashboard that is published through the reverse proxy."""

from collections.abc import AsyncIterator

import aiohttp
import pytest
from aiohttp.test_utils import TestServer

from flota.dashboard.access.authentication import UserSessions
from flota.dashboard.serving import make_app
from flota.specs.access.dashboard import parse_group
from flota.specs.access.ownership import STACK
from flota.terminal.session import Session
from flota.v1.control_pb2 import CreateServiceRequest, GetClusterRequest, UpdateClusterRequest
from flota.v1.specs_pb2 import ServiceSpec, SignOnConfig
from tests.unit.cli.daemon import Daemon
from tests.unit.dashboard.conftest import Site

HOST = "admin.example.com"
ISSUER = "https://id.example.com"
GROUPS = ("staff=viewer", "shop=operator:shop", "blog=operator:blog", "dev=operator", "ops=admin")


async def configure(session: Session, route: str = HOST, groups: tuple[str, ...] = GROUPS, secret: str = "") -> None:
    cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    config = cluster.spec.dashboard
    config.port, config.route = 8443, route
    provider = SignOnConfig(issuer=ISSUER, client_id="flota", client_secret=secret, groups=map(parse_group, groups))
    config.sign_on.CopyFrom(provider)
    await session.control.UpdateCluster(UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec))


async def create(session: Session, name: str, stack: str = "", host: str = "") -> None:
    spec = ServiceSpec()
    spec.annotations.name, spec.task.container.image = name, "web:1"
    spec.annotations.labels.update({STACK: stack} if stack else {})
    if host:
        spec.routes.add(host=host)
    await session.control.CreateService(CreateServiceRequest(spec=spec))


@pytest.fixture
async def routed(daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    """A manager's dashboard that gets all its requests through the reverse proxy."""
    monkeypatch.setattr(UserSessions, "is_relayed", lambda *_: True)
    session = Session(daemon.host)
    await configure(session, secret="hush")
    await create(session, "blog_web", "blog")
    await create(session, "shop_web", "shop", "shop.example.com")
    server = TestServer(make_app(session, 8443, connect=lambda *_: Session(daemon.host)), host="127.0.0.1")
    await server.start_server()
    try:
        async with aiohttp.ClientSession(headers={"Host": HOST}, cookie_jar=aiohttp.DummyCookieJar()) as client:
            site = Site(server, daemon, client)
            await site.until(lambda: not site.cluster.stale_reason)
            yield site
    finally:
        await server.close()
        await session.close()
