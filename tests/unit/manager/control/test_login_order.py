"""A lookup uses the caller's login, then that of a service which the caller may update."""

from types import SimpleNamespace

import pytest

from flota.manager.control.services import update_as_requested
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import PermissionDenied, Unavailable
from flota.specs.access.ownership import STACK
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.control_pb2 import UpdateServiceRequest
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


async def login_after_update(swarm, user="", image="r.test/app:3", login="", *, prefers=True):
    stored = swarm.cluster.service("bank_web")
    request = UpdateServiceRequest(
        service_id=stored.id, version=stored.meta.version, spec=stored.spec, prefers_previous_login=prefers
    )
    request.spec.task.container.image, request.spec.task.container.registry_auth = image, login
    await swarm.do(user, update_as_requested, request)
    return swarm.cluster.service("bank_web").spec.task.container.registry_auth


@pytest.mark.parametrize(
    ("first", "asked", "expected"),
    [
        ("first", {}, "first"),
        ("first", {"prefers": False}, "second"),
        ("first", {"login": "own"}, "own"),
        ("first", {"image": "other.test/app:3"}, ""),
        ("", {}, "second"),
    ],
)
async def test_an_update_may_ask_for_the_previous_specs_login(swarm, first, asked, expected):
    text = f"task {{ container {{ image: 'r.test/app:1' registry_auth: '{first}' }} }}"
    await swarm.create("", "bank_web", text, "bank")
    await swarm.update("", "bank_web", "task { container { registry_auth: 'second' } }")
    assert await login_after_update(swarm, **asked) == expected


async def test_a_service_without_a_previous_spec_keeps_its_login(swarm):
    await swarm.create("", "bank_web", "task { container { image: 'r.test/app:1' registry_auth: 'first' } }", "bank")
    assert await login_after_update(swarm) == "first"


@pytest.mark.parametrize(("privileged", "expected"), [("true", "second"), ("false", "first")])
async def test_an_operator_gets_no_login_of_a_previous_spec_with_host_access(swarm, privileged, expected):
    text = f"task {{ container {{ image: 'r.test/app:1' registry_auth: 'first' privileged: {privileged} }} }}"
    await swarm.create("", "bank_web", text, "bank")
    await swarm.update("", "bank_web", "task { container { registry_auth: 'second' privileged: false } }")
    assert await login_after_update(swarm, "ann") == expected


@pytest.mark.parametrize(("user", "expected"), [("ben", "second"), ("", "first")])
async def test_the_login_of_a_moved_service_stays_with_its_former_stack(swarm, user, expected):
    await swarm.create("", "bank_web", "task { container { image: 'r.test/app:1' registry_auth: 'first' } }", "bank")
    moved = f"annotations {{ labels {{ key: '{STACK}' value: 'shop' }} }}"
    await swarm.update("", "bank_web", moved + " task { container { registry_auth: 'second' } }")
    assert await login_after_update(swarm, user) == expected
