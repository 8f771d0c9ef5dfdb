"""When the leader refuses a browser session, or a request that a user made earlier."""

import asyncio

import pytest

from flota.manager.access.owners import caller_of, current_rights
from flota.manager.access.sessions import Sessions
from flota.rpc.errors import NotFound, PermissionDenied
from flota.simulation.virtual_time import VirtualClock
from flota.specs.dashboard import parse_group
from flota.v1.sessions_pb2 import GetSessionRequest, OpenSessionRequest
from flota.v1.users_pb2 import Owner, UserRole
from tests.simulation.scenes import on_virtual_time
from tests.unit.control.cluster import Cluster
from tests.unit.control.users import copy

ISSUER = "https://id.example.com"


async def with_provider() -> tuple[Cluster, Sessions]:
    cluster = Cluster(clock=VirtualClock())
    await cluster.begin()
    changed = copy(cluster.store.cluster)
    dashboard = changed.spec.dashboard
    dashboard.port, dashboard.route, dashboard.sign_on.issuer = 8443, "admin.example.com", ISSUER
    dashboard.sign_on.groups.append(parse_group("ops=admin"))
    await cluster.put(changed)
    return cluster, Sessions(cluster.store, cluster.clock)


async def sign_on(sessions: Sessions, issuer: str = ISSUER) -> GetSessionRequest:
    claims = {"issuer": issuer, "subject": "1", "name": "sue", "groups": ["ops"]}
    return GetSessionRequest(token=(await sessions.OpenSession(OpenSessionRequest(claims=claims), None)).token)


@on_virtual_time
async def test_a_session_from_single_sign_on_expires_after_twelve_hours():
    _, sessions = await with_provider()
    ended = []
    for _ in range(3):
        session = await sign_on(sessions)
        await asyncio.sleep(12 * 3600 - 1)
        await sessions.GetSession(session, None)
        await asyncio.sleep(2)
        ended.append(session)
        for one in ended:
            with pytest.raises(NotFound, match="has ended"):
                await sessions.GetSession(one, None)


@on_virtual_time
async def test_a_session_ends_when_the_role_of_its_user_changes():
    cluster, sessions = await with_provider()
    session, changed = await sign_on(sessions), copy(cluster.store.cluster)
    changed.users["sue"].role = UserRole.USER_ROLE_VIEWER
    await cluster.put(changed)
    with pytest.raises(NotFound, match="has ended"):
        await sessions.GetSession(session, None)


@on_virtual_time
async def test_a_session_token_is_not_accepted_as_a_login_link():
    _, sessions = await with_provider()
    session = await sign_on(sessions)
    with pytest.raises(NotFound):
        await sessions.OpenSession(OpenSessionRequest(link=session.token), None)


@on_virtual_time
async def test_claims_from_another_issuer_are_refused():
    _, sessions = await with_provider()
    with pytest.raises(PermissionDenied, match="provider is not the swarm's"):
        await sign_on(sessions, "https://other.example.com")


async def test_a_new_user_does_not_inherit_the_objects_of_a_removed_user_with_the_same_name(swarm):
    assert current_rights(swarm.store.trial(), caller_of(Owner(user="ben", serial="1"))).stacks == {"shop"}
    with pytest.raises(PermissionDenied, match="was removed, or has another certificate"):
        current_rights(swarm.store.trial(), caller_of(Owner(user="ben", serial="0")))
