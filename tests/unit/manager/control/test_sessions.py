"""Cases in which the leader refuses a browser session, or a user's earlier request."""

import asyncio
import datetime

import pytest
from cryptography import x509

from flota.manager.access.owners import caller_of, current_rights
from flota.manager.access.sessions import Sessions, follow_provider
from flota.manager.access.trust import ClusterTrust
from flota.manager.access.users import Users
from flota.rpc.auth.authentication import CertificateAuthenticator
from flota.rpc.auth.callers import set_caller
from flota.rpc.auth.key_requests import create_request
from flota.rpc.errors import FailedPrecondition, NotFound, PermissionDenied
from flota.simulation.virtual_time import VirtualClock
from flota.specs.access.dashboard import challenge_of, parse_group
from flota.v1.sessions_pb2 import (
    CloseSessionRequest,
    CreateCodeRequest,
    CreateLinkRequest,
    GetSessionRequest,
    OpenSessionRequest,
    RedeemCodeRequest,
)
from flota.v1.users_pb2 import GetCallerRequest, Owner, RenewCertificateRequest, UserRole
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.control.users import copy

ISSUER = "https://id.example.com"


async def with_provider() -> tuple[ControlPlane, Sessions]:
    cluster = ControlPlane(clock=VirtualClock())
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


async def code_for(sessions: Sessions, token: str) -> RedeemCodeRequest:
    made = await sessions.CreateCode(CreateCodeRequest(token=token, code_challenge=challenge_of("verifier")), None)
    return RedeemCodeRequest(code=made.code, code_verifier="verifier", csr=create_request()[0])


@on_virtual_time
async def test_a_login_code_is_single_use_needs_its_verifier_and_expires_after_a_minute():
    _, sessions = await with_provider()
    token = (await sign_on(sessions)).token

    async def check_refused(request: RedeemCodeRequest) -> None:
        with pytest.raises(PermissionDenied):
            await sessions.RedeemCode(request, None)

    good = await code_for(sessions, token)
    await check_refused(RedeemCodeRequest(code=good.code, code_verifier="other", csr=good.csr))
    await check_refused(RedeemCodeRequest(code=token, csr=good.csr))
    with pytest.raises(NotFound):
        await sessions.OpenSession(OpenSessionRequest(link=good.code), None)
    with pytest.raises(NotFound):
        await code_for(sessions, good.code)
    await sessions.RedeemCode(good, None)
    await check_refused(good)
    late = await code_for(sessions, token)
    await asyncio.sleep(61)
    await check_refused(late)
    logged_out = await code_for(sessions, token)
    await sessions.CloseSession(CloseSessionRequest(token=token), None)
    await check_refused(logged_out)


@on_virtual_time
async def test_a_certificate_from_single_sign_on_ends_with_the_session_and_follows_the_groups():
    cluster, sessions = await with_provider()
    token, end = (await sign_on(sessions)).token, cluster.clock.now() + 12 * 3600
    await asyncio.sleep(3 * 3600)
    chain = (await sessions.RedeemCode(await code_for(sessions, token), None)).certificate
    assert x509.load_pem_x509_certificate(chain).not_valid_after_utc.timestamp() == pytest.approx(end, abs=2)
    authenticate = CertificateAuthenticator(
        ClusterTrust(cluster.store, b""), lambda: datetime.datetime.fromtimestamp(cluster.clock.now(), datetime.UTC)
    )
    await asyncio.sleep(8 * 3600)
    set_caller(authenticate(chain))
    users = Users(cluster.store, cluster.clock)
    assert not (await users.GetCaller(GetCallerRequest(certificate=chain), None)).renew
    with pytest.raises(FailedPrecondition, match="single sign-on"):
        await users.RenewCertificate(RenewCertificateRequest(csr=create_request()[0]), None)
    with pytest.raises(FailedPrecondition, match="single sign-on"):
        await sessions.CreateLink(CreateLinkRequest(), None)

    async def map_group(text: str) -> None:
        changed = copy(cluster.store.cluster)
        changed.spec.dashboard.sign_on.groups[0].CopyFrom(parse_group(text))
        follow_provider(changed, forget_groups=False)
        await cluster.put(changed)

    await map_group("others=admin")
    with pytest.raises(PermissionDenied, match="no group of user sue has a role"):
        authenticate(chain)
    await map_group("ops=operator:shop")
    assert authenticate(chain).stacks == {"shop"}
