"""Users: each has a unique name and one valid certificate, which removal revokes."""

import pytest
from cryptography import x509

from flota.manager.access.trust import ClusterTrust
from flota.manager.access.users import Users
from flota.rpc.auth.authentication import CertificateAuthenticator
from flota.rpc.auth.key_requests import create_request
from flota.rpc.errors import AlreadyExists, InvalidArgument, NotFound, PermissionDenied
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.users_pb2 import CreateUserRequest, ListUsersRequest, RemoveUserRequest, UserRole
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
