"""Who gets a browser session from a link or from single sign-on, and what ends it."""

import pytest

from flota.manager.access.sessions import Sessions, follow_provider
from flota.rpc.auth.callers import set_caller
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from flota.specs.access.dashboard import challenge_of, invitation_url, parse_group
from flota.v1.sessions_pb2 import CloseSessionRequest, CreateCodeRequest, CreateLinkRequest, RedeemCodeRequest
from flota.v1.users_pb2 import User
from tests.unit.manager.access.team import ADMIN, DAY, OPERATOR, VIEWER, new_csr


async def link_for(team, certificate):
    set_caller(team.authenticate(certificate))
    url = (await team.sessions.CreateLink(CreateLinkRequest(), None)).url
    return url.removeprefix(invitation_url(team.store.cluster, ""))


async def log_in(team, certificate):
    return await team.open_link(await link_for(team, certificate))


async def test_a_link_opens_one_session_within_ten_minutes(team):
    ann = await team.create("ann")
    used = await link_for(team, ann)
    late = await link_for(team, ann)
    team.advance(599)
    assert await team.user_of(await team.open_link(used)) == "ann"
    for link in (used, "", "guess"):
        with pytest.raises(NotFound):
            await team.open_link(link)
    team.advance(1)
    with pytest.raises(NotFound):
        await team.open_link(late)


async def test_a_session_from_a_link_lasts_thirty_days(team):
    session = await log_in(team, await team.create("ann"))
    team.advance(30 * DAY - 1)
    assert await team.user_of(session) == "ann"
    team.advance(1)
    assert await team.user_of(session) is None


async def test_the_store_holds_no_token(team):
    ann = await team.create("ann")
    tokens = [await link_for(team, ann), await log_in(team, ann), (await team.invite("ben")).secret]
    assert [token for token in tokens if token in str(team.store.cluster)] == []


async def test_root_gets_no_link(team):
    with pytest.raises(FailedPrecondition, match="not for root"):
        await team.sessions.CreateLink(CreateLinkRequest(), None)


async def test_no_session_opens_once_the_dashboard_has_lost_its_route(team):
    link = await link_for(team, await team.create("ann"))
    async with team.changing_cluster() as cluster:
        cluster.spec.dashboard.route = ""
    with pytest.raises(FailedPrecondition, match="has no route"):
        await team.open_link(link)


async def test_logging_out_ends_only_that_session(team):
    ann = await team.create("ann")
    sessions = [await log_in(team, ann) for _ in range(2)]
    for _ in range(2):
        await team.sessions.CloseSession(CloseSessionRequest(token=sessions[0]), None)
    assert [await team.user_of(token) for token in sessions] == [None, "ann"]


async def test_only_a_change_of_its_users_rights_ends_a_session_and_for_good(team):
    sessions = [await log_in(team, await team.create(name)) for name in ("ann", "ben")]
    await team.update("ann", role=VIEWER)
    for name in ("ann", "ben"):
        await team.update(name, role=OPERATOR)
    assert [await team.user_of(token) for token in sessions] == [None, "ben"]


async def test_a_ninth_session_ends_the_oldest_of_the_same_user(team):
    sessions = [await log_in(team, await team.create("ben"))]
    ann = await team.create("ann")
    for _ in range(9):
        team.advance(1)
        sessions.append(await log_in(team, ann))
    assert [await team.user_of(token) for token in sessions] == ["ben", None, *["ann"] * 8]


async def test_a_login_code_needs_single_sign_on_and_a_challenge(team):
    from_link = await log_in(team, await team.create("ann"))
    with pytest.raises(FailedPrecondition, match="does not log in by single sign-on"):
        await team.sessions.CreateCode(CreateCodeRequest(token=from_link, code_challenge=challenge_of("v")), None)
    with pytest.raises(InvalidArgument, match="invalid code challenge"):
        await team.sessions.CreateCode(CreateCodeRequest(token=await team.sign_on()), None)


@pytest.mark.parametrize(
    ("claims", "words"),
    [
        ({"subject": ""}, "provider is not the swarm's"),
        ({"groups": ["guests"]}, "no group of eve has a role"),
        ({"name": "two words"}, "invalid name 'two words'"),
        ({"name": "ann"}, "another user is called ann"),
        ({"name": "sue"}, "another user is called sue"),
    ],
)
async def test_refused_claims_change_no_user(team, claims, words):
    await team.create("ann")
    await team.sign_on()
    before = team.store.cluster
    with pytest.raises(PermissionDenied, match=words):
        await team.sign_on(**{"subject": "2", "name": "eve"} | claims)
    assert team.store.cluster == before


async def test_nobody_signs_on_without_a_provider(team):
    async with team.changing_cluster() as cluster:
        cluster.spec.dashboard.sign_on.issuer = ""
    with pytest.raises(PermissionDenied, match="provider is not the swarm's"):
        await team.sign_on(issuer="")


async def test_a_user_who_takes_another_name_at_the_provider_stays_the_same_user(team):
    await team.create("ann")
    sessions = [await team.sign_on(name=name) for name in ("sue", "ann")]
    assert [await team.user_of(token) for token in sessions] == ["sue", "sue"]


async def test_a_user_who_has_left_all_groups_is_locked_out_until_they_return(team):
    session = await team.sign_on()
    with pytest.raises(PermissionDenied):
        await team.sign_on(groups=[])
    sue = team.store.cluster.users["sue"]
    assert (sue.role, sue.locked_out) == (VIEWER, True)
    await team.sign_on()
    sue = team.store.cluster.users["sue"]
    assert (sue.role, sue.locked_out) == (ADMIN, False)
    assert await team.user_of(session) is None


async def test_the_groups_of_a_former_provider_grant_nothing(team):
    sessions = [await team.sign_on(), await log_in(team, await team.create("ann"))]
    async with team.changing_cluster() as cluster:
        follow_provider(cluster, forget_groups=True)
    assert [await team.user_of(token) for token in sessions] == [None, "ann"]


async def test_a_user_of_single_sign_on_gets_no_access_that_bypasses_the_provider(team):
    await team.sign_on()
    with pytest.raises(FailedPrecondition, match="cannot be invited"):
        await team.invite("sue", role=None)
    with pytest.raises(FailedPrecondition, match="has the role of groups"):
        await team.update("sue", role=OPERATOR)


async def test_a_login_code_does_not_create_further_codes(team):
    request = CreateCodeRequest(token=await team.sign_on(), code_challenge=challenge_of("v"))
    request.token = (await team.sessions.CreateCode(request, None)).code
    with pytest.raises(NotFound):
        await team.sessions.CreateCode(request, None)


async def test_a_group_that_gets_a_role_counts_only_after_the_provider_has_confirmed_it_again(team):
    await team.sign_on(groups=["ops", "guests"])
    async with team.changing_cluster() as cluster:
        cluster.spec.dashboard.sign_on.groups[0].CopyFrom(parse_group("guests=admin"))
        follow_provider(cluster, forget_groups=False)
    assert team.store.cluster.users["sue"].locked_out
    assert await team.user_of(await team.sign_on(groups=["guests"])) == "sue"


async def test_accepted_and_refused_logins_are_audited(team):
    errors = []
    team.sessions = Sessions(team.store, team, note=lambda *_: errors.append)
    await team.sign_on()
    with pytest.raises(PermissionDenied) as refusal:
        await team.sign_on(groups=[])
    assert errors == ["", str(refusal.value)]


async def test_a_user_gets_only_the_role_of_their_own_groups(team):
    async with team.changing_cluster() as cluster:
        cluster.spec.dashboard.sign_on.groups.append(parse_group("guests=viewer"))
    await team.sign_on(groups=["guests"])
    assert team.store.cluster.users["sue"].role == VIEWER


async def test_the_audit_log_tells_how_a_user_has_logged_in(team):
    records = []

    def note(method, caller, subject):
        return lambda error: records.append((method.path.rpartition("/")[2], subject.name))

    team.sessions = Sessions(team.store, team, note=note)
    await log_in(team, await team.create("ann"))
    request = CreateCodeRequest(token=await team.sign_on(), code_challenge=challenge_of("v"))
    code = (await team.sessions.CreateCode(request, None)).code
    await team.sessions.RedeemCode(RedeemCodeRequest(code=code, code_verifier="v", csr=new_csr()), None)
    assert records == [("OpenSession", "link"), ("OpenSession", "single sign-on"), ("RedeemCode", "single sign-on")]


async def test_the_store_drops_expired_sessions_and_those_of_a_removed_user(team):
    await team.sign_on()
    team.advance(DAY)
    await log_in(team, await team.create("ann"))
    assert [session.user for session in team.store.cluster.sessions.values()] == ["ann"]
    await team.remove("ann")
    assert not team.store.cluster.sessions


async def test_single_sign_on_adds_no_user_beyond_the_limit(team, monkeypatch):
    monkeypatch.setattr("flota.manager.access.sessions._MAX_USERS", 1)
    await team.sign_on()
    with pytest.raises(PermissionDenied, match="which is the limit"):
        await team.sign_on(subject="2", name="eve")
    assert team.store.cluster.users["sue"].created_at.seconds == team.now()


async def test_no_new_user_is_called_root(team):
    for add in (team.create("root"), team.invite("root"), team.sign_on(name="root")):
        with pytest.raises((InvalidArgument, PermissionDenied), match="the audit log gives that name"):
            await add
    await team.invite("root2")
    assert list(team.store.cluster.users) == ["root2"]


async def test_a_stored_user_called_root_keeps_working(team):
    async with team.changing_cluster() as cluster:
        cluster.users["root"].MergeFrom(User(name="root", role=ADMIN, serial="1"))
    await team.update("root", role=OPERATOR)
    assert await team.user_of(await team.open_link((await team.invite("root")).secret)) == "root"
    await team.remove("root")
    await team.sign_on()
    async with team.changing_cluster() as cluster:
        cluster.users["root"].CopyFrom(cluster.users["sue"])
        del cluster.users["sue"]
        cluster.users["root"].name = "root"
    assert await team.user_of(await team.sign_on(name="root")) == "root"
