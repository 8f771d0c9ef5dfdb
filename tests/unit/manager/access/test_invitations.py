"""An invitation admits one user, once, until it expires."""

import pytest

from flota.manager.access import invitations
from flota.manager.access.users import Users
from flota.rpc.auth.tokens import JoinToken, joiner_certificate
from flota.rpc.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unauthenticated,
)
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.users_pb2 import AcceptInvitationRequest, ListUsersRequest
from tests.unit.manager.access.team import ADMIN, DAY, HOUR, OPERATOR, new_csr
from tests.unit.manager.control.cluster import as_served


async def accept(team, secret, csr=b""):
    request = AcceptInvitationRequest(secret=secret, csr=csr or new_csr())
    return (await team.users.AcceptInvitation(request, None)).certificate


async def test_an_invitation_grants_the_rights_of_its_own_user_once(team):
    of_ann = await team.invite("ann", ADMIN)
    of_ben = await team.invite("ben", stacks=["shop"])
    ben = team.authenticate(await accept(team, of_ben.secret))
    assert (ben.user, ben.user_role, ben.stacks) == ("ben", OPERATOR, {"shop"})
    for secret in (of_ben.secret, "", "guess"):
        with pytest.raises(PermissionDenied, match="was used, withdrawn"):
            await accept(team, secret)
    assert team.authenticate(await accept(team, of_ann.secret)).user == "ann"


@pytest.mark.parametrize(("options", "life"), [({}, HOUR), ({"life": {"seconds": 7 * DAY}}, 7 * DAY)])
async def test_an_invitation_expires(team, options, life):
    early = await team.invite("ann", **options)
    late = await team.invite("ben", **options)
    team.advance(life - 1)
    await accept(team, early.secret)
    team.advance(1)
    with pytest.raises(PermissionDenied, match="the invitation has expired"):
        await accept(team, late.secret)
    with pytest.raises(NotFound):
        await team.open_link(late.secret)


@pytest.mark.parametrize(
    ("request_fields", "error", "words"),
    [
        ({"life": {"seconds": 0}}, InvalidArgument, "invalid life"),
        ({"life": {"seconds": 7 * DAY + 1}}, InvalidArgument, "invalid life"),
        ({"role": None}, NotFound, "needs a role"),
        ({"role": ADMIN, "stacks": ["shop"]}, InvalidArgument, "stacks are for operators"),
    ],
)
async def test_a_refused_invitation_creates_no_user(team, request_fields, error, words):
    with pytest.raises(error, match=words):
        await team.invite("ann", **request_fields)
    assert not team.store.cluster.users


async def test_a_new_invitation_withdraws_the_former_one_and_keeps_the_users_certificates(team):
    certificate = await team.create("ann")
    former = await team.invite("ann")
    newer = await team.invite("ann", role=None)
    with pytest.raises(PermissionDenied):
        await accept(team, former.secret)
    assert team.authenticate(await accept(team, newer.secret)) == team.authenticate(certificate)


@pytest.mark.parametrize("rights", [{"role": ADMIN}, {"role": OPERATOR}, {"role": None, "stacks": ["blog"]}])
async def test_an_invitation_cannot_name_other_rights_than_its_user_has(team, rights):
    await team.create("ben", stacks=["shop"])
    with pytest.raises(AlreadyExists, match="exists with other rights"):
        await team.invite("ben", **rights)


async def test_an_invalid_certificate_request_leaves_the_invitation_open(team):
    invitation = await team.invite("ann")
    with pytest.raises(InvalidArgument):
        await accept(team, invitation.secret, b"damaged")
    await accept(team, invitation.secret)


async def test_an_invitation_that_opens_a_session_is_used_up(team):
    invitation = await team.invite("ann")
    assert await team.user_of(await team.open_link(invitation.secret)) == "ann"
    with pytest.raises(PermissionDenied):
        await accept(team, invitation.secret)


async def test_an_invited_user_is_not_the_removed_user_of_the_same_name(team):
    former = await team.invite("ann")
    await team.remove("ann")
    assert (await team.invite("ann")).user.serial != former.user.serial


async def test_only_an_open_invitation_is_authenticated(team):
    invitation = await team.invite("ann")
    await team.invite("ben")
    token = JoinToken(invitation.root_digest, invitation.secret)
    assert team.authenticate(joiner_certificate(token)[0]).kind == Kind.CALLER_INVITED
    await accept(team, invitation.secret)
    with pytest.raises(Unauthenticated):
        team.authenticate(joiner_certificate(token)[0])


async def test_only_the_open_invitations_of_other_users_count_toward_the_limit(team, monkeypatch):
    monkeypatch.setattr(invitations, "MAX_INVITATIONS", 2)
    for name in ("ann", "ben", "ben"):
        await team.invite(name)
    with pytest.raises(FailedPrecondition, match="2 invitations are open"):
        await team.invite("cy")
    team.advance(HOUR)
    await team.invite("cy")


async def test_responses_show_only_the_expiry_of_an_invitation(team):
    as_served(team.users)
    invited = (await team.invite("ann")).user
    assert [field.name for field, _ in invited.invitation.ListFields()] == ["expires_at"]
    assert (await team.users.ListUsers(ListUsersRequest(), None)).users == [invited]


async def test_a_wrong_link_opens_no_session_while_an_invitation_is_open(team):
    await team.invite("ann", ADMIN)
    for link in ("", "guess"):
        with pytest.raises(NotFound):
            await team.open_link(link)


@pytest.mark.parametrize("wants_certificate", [False, True])
async def test_only_an_invitation_that_yields_a_certificate_lifts_a_fixed_end(team, wants_certificate):
    await team.create("ci", life={"seconds": DAY})
    secret = (await team.invite("ci")).secret
    request = AcceptInvitationRequest(secret=secret, csr=new_csr() if wants_certificate else b"")
    answer = await team.users.AcceptInvitation(request, None)
    assert (bool(answer.certificate), answer.user.fixed_end) == (wants_certificate, not wants_certificate)


async def test_an_accepted_invitation_is_audited(team):
    records = []
    team.users = Users(team.store, team, note=lambda method, caller, subject: lambda error: records.append(caller.user))
    await accept(team, (await team.invite("ann")).secret)
    assert records == ["ann"]
