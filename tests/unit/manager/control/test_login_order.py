"""A lookup uses the caller's login, then that of a service which the caller may update."""

from types import SimpleNamespace

import pytest

from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import PermissionDenied, Unavailable
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.local_pb2 import ResolveImageRequest
from flota.v1.users_pb2 import UserRole


@pytest.mark.parametrize(
    ("stack", "image", "login", "tried"),
    [
        ("bank", "r.test/app:2", "own", ["own", "a-login"]),
        ("bank", "r.test/app:2", "", ["a-login"]),
        ("bank", "other.test/app:2", "", [""]),
        ("shop", "r.test/app:2", "own", ["own"]),
    ],
)
@pytest.mark.parametrize("error", [PermissionDenied, Unavailable], ids=["denied", "rate limit"])
async def test_the_order_of_logins(swarm, stack, image, login, tried, error):
    logins = []

    async def resolve(reference, auth):
        logins.append(auth)
        raise error("refused")

    await swarm.create("", "bank_web", "task { container { image: 'r.test/app:1' registry_auth: 'a-login' } }", "bank")
    control = swarm.cluster.control
    control._operations.registry = SimpleNamespace(resolve=resolve)
    set_caller(Caller(Kind.CALLER_USER, user="ben", user_role=UserRole.USER_ROLE_OPERATOR, stacks=frozenset({stack})))
    with pytest.raises(error, match="refused"):
        await control.ResolveImage(ResolveImageRequest(reference=image, registry_auth=login, service="bank_web"), None)
    assert logins == tried
