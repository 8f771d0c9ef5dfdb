"""Users: each has a unique name and one valid certificate, which removal revokes."""

import pytest
from cryptography import x509

from flota.manager.access.trust import ClusterTrust
from flota.manager.access.users import Users
from flota.rpc.auth.authentication import CertificateAuthenticator
from flota.rpc.auth.key_requests import create_request
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.notifications_pb2 import Notifier
from flota.v1.users_pb2 import (
    CreateUserRequest,
    GetCallerRequest,
    ListUsersRequest,
    RemoveUserRequest,
    TransferOwnershipRequest,
    UserRole,
)
from tests.unit.manager.control.cluster import ControlPlane

OPERATOR, ADMIN = UserRole.USER_ROLE_OPERATOR, UserRole.USER_ROLE_ADMIN


async def test_only_a_users_newest_certificate_is_accepted() -> None:
    cluster = ControlPlane()
    await cluster.begin()
    users = Users(cluster.store)
    assert cluster.store.cluster is not None
    trust = ClusterTrust(cluster.store, cluster.store.cluster.root_ca.certificate)
    who = CertificateAuthenticator(trust)
    request = CreateUserRequest(name="ann", role=OPERATOR, csr=create_request()[0])
    made = await users.CreateUser(request, None)
    caller = who(made.certificate)
    assert (caller.kind, caller.user, caller.user_role, caller.node_id) == (Kind.CALLER_USER, "ann", OPERATOR, "")
    assert x509.load_pem_x509_certificate(made.root)
    assert [user.name for user in (await users.ListUsers(ListUsersRequest(), None)).users] == ["ann"]
    with pytest.raises(AlreadyExists):
        await users.CreateUser(request, None)
    await users.RemoveUser(RemoveUserRequest(name="ann"), None)
    request.role = ADMIN
    again = await users.CreateUser(request, None)
    assert who(again.certificate).user_role == ADMIN
    with pytest.raises(PermissionDenied, match="user ann was removed, or has another certificate now"):
        who(made.certificate)
    await users.RemoveUser(RemoveUserRequest(name="ann"), None)
    with pytest.raises(NotFound):
        await users.RemoveUser(RemoveUserRequest(name="ann"), None)


@pytest.mark.parametrize("name", ["", "two words", "a/b", "x" * 64, "ann\n"])
async def test_invalid_user_names_and_roles_are_refused(name: str) -> None:
    cluster = ControlPlane()
    await cluster.begin()
    with pytest.raises(InvalidArgument, match="invalid name"):
        await Users(cluster.store).CreateUser(CreateUserRequest(name=name, role=ADMIN), None)
    with pytest.raises(InvalidArgument, match="invalid role 0: viewer, operator or admin is needed"):
        await Users(cluster.store).CreateUser(CreateUserRequest(name="ann"), None)


@pytest.mark.parametrize(
    ("name", "to", "error"), [("ann", "ann", InvalidArgument), ("ann", "eve", NotFound), ("eve", "ann", NotFound)]
)
async def test_a_transfer_needs_two_known_users(team, name, to, error) -> None:
    await team.create("ann")
    with pytest.raises(error):
        await team.users.TransferOwnership(TransferOwnershipRequest(name=name, to=to), None)


async def test_a_user_who_owns_nothing_has_nothing_to_transfer(team) -> None:
    for name in ("ann", "ben"):
        await team.create(name)
    assert not (await team.users.TransferOwnership(TransferOwnershipRequest(name="ann", to="ben"), None)).transferred


async def test_a_removal_names_the_notifiers_that_the_user_has_added(team) -> None:
    await team.create("ann")
    for notifier in (
        Notifier(id="1", name="chat", added_by="ann"),
        Notifier(id="2", name="mail", owner={"user": "ann"}),
    ):
        await team.store.update(lambda tx, notifier=notifier: tx.create(notifier))
    assert (await team.users.RemoveUser(RemoveUserRequest(name="ann"), None)).notifiers == ["chat"]


async def test_there_are_no_users_before_the_swarm_exists() -> None:
    users = Users(ControlPlane().store)
    assert not (await users.ListUsers(ListUsersRequest(), None)).users
    with pytest.raises(FailedPrecondition, match="not set up yet"):
        await users.GetCaller(GetCallerRequest(), None)
    with pytest.raises(FailedPrecondition, match="not set up yet"):
        await users.RemoveUser(RemoveUserRequest(name="ann"), None)


async def test_no_user_is_created_beyond_the_limit(team, monkeypatch) -> None:
    monkeypatch.setattr("flota.manager.access.users.MAX_USERS", 1)
    await team.create("ann")
    with pytest.raises(FailedPrecondition, match="which is the limit"):
        await team.create("ben")
    assert {name: user.created_at.seconds for name, user in team.store.cluster.users.items()} == {"ann": team.now()}
