"""Removals and `inspect` consult the index of references."""

import datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from flota.manager.controllers.stacks.planning import state_of
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import services
from flota.manager.operations.swarm import git_sync, notifiers
from flota.rpc.auth.callers import LOCAL, Caller, set_caller
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.specs.access.ownership import STACK
from flota.specs.routing.reverse_proxy import AUTHORITY, CERTIFICATE, ISSUER, MIDDLEWARES, PURPOSE, USERS
from flota.stacks.pruning import external_by_hand
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.control_pb2 import ListUsesRequest
from flota.v1.following_pb2 import FollowSpec
from flota.v1.objects_pb2 import Secret, Service
from flota.v1.specs_pb2 import ConfigSpec, SecretSpec
from tests.unit.manager.control.middlewares import ROUTER, labels
from tests.unit.manager.control.users import OPERATOR, copy, named

PASSWORDS = b"ann:{SHA}" + b"A" * 27 + b"=\n"


async def remove(swarm, name, force=False, kind=secrets_and_configs.SECRET):
    await swarm.do("", secrets_and_configs.remove_file, kind, name, force)


async def uses(swarm, kind, *references):
    answer = await swarm.cluster.control.ListUses(ListUsesRequest(kind=kind, references=references), None)
    return [f"{use.kind} {use.name}".strip() for use in answer.uses]


async def secret(swarm, name, data, purpose, **more):
    made = SecretSpec(annotations=named(name, **{PURPOSE: purpose}, **more), data=data)
    await swarm.do("", secrets_and_configs.create_file, secrets_and_configs.SECRET, made)


@pytest.mark.parametrize("field", [one.name for one in FollowSpec.DESCRIPTOR.fields if one.name.endswith("_secret")])
async def test_a_secret_of_a_followed_stack_is_removed_only_by_force(swarm, field):
    await swarm.secret("", named("token"))
    await swarm.do("", git_sync.follow, "shop", FollowSpec(url="git://example.com/shop", **{field: "token"}))
    with pytest.raises(FailedPrecondition, match=r"in use by followed stack shop; .* secret rm --force token"):
        await remove(swarm, "token")
    await swarm.create("", "web", "task { container { secrets { secret_name: 'token' } } }")
    assert await uses(swarm, "secret", "token") == ["followed stack shop", "service web"]
    with pytest.raises(FailedPrecondition, match=r"in use by service web$"):
        await remove(swarm, "token", force=True)
    await swarm.do("", services.remove_service, "web")
    await remove(swarm, "token", force=True)


async def test_the_secret_of_an_acme_account_cannot_be_removed(swarm):
    await swarm.secret("", named("eab"))
    cluster = copy(swarm.store.cluster)
    cluster.spec.acme.eab_secret = "eab"
    await swarm.cluster.put(cluster)
    with pytest.raises(FailedPrecondition, match="in use by the swarm's ACME settings"):
        await remove(swarm, "eab")


async def test_secrets_and_configs_of_routes_and_middlewares_count_as_in_use(swarm):
    for name in ("staff", "guests", "spare"):
        await secret(swarm, name, PASSWORDS, USERS)
    page = b"http: {middlewares: {zip: {compress: {}}}}"
    config = ConfigSpec(annotations=named("dynamic", **{PURPOSE: MIDDLEWARES}), data=page)
    await swarm.do("", secrets_and_configs.create_file, secrets_and_configs.CONFIG, config)
    login = labels({"traefik.enable": "true", "traefik.http.middlewares.zip.basicauth.usersfile": "/staff"})
    await swarm.create("", "web", login + ROUTER)
    await swarm.create("", "api", ROUTER.replace("@swarm", "@file").replace("a.ex", "b.ex"))
    await swarm.create("", "wiki", "routes { host: 'c.example.com' users_secret: 'guests' }")
    for name, kind, user in (
        ("staff", secrets_and_configs.SECRET, "web"),
        ("dynamic", secrets_and_configs.CONFIG, "api"),
    ):
        with pytest.raises(FailedPrecondition, match=f"in use by service {user};"):
            await remove(swarm, name, kind=kind)
        await remove(swarm, name, force=True, kind=kind)
    with pytest.raises(FailedPrecondition, match="in use by service wiki"):
        await remove(swarm, "guests", force=True)
    await remove(swarm, "spare")


async def test_a_certificate_is_in_use_until_another_covers_its_routes(swarm):
    await swarm.create("", "web", "routes { host: 'a.example.com' }")
    await secret(swarm, "old", certificate("*.example.com"), CERTIFICATE)
    with pytest.raises(FailedPrecondition, match=r"in use by route a\.example\.com;"):
        await remove(swarm, "old")
    await secret(swarm, "obtained", certificate("a.example.com"), CERTIFICATE, **{ISSUER: "acme"})
    await remove(swarm, "old")
    await remove(swarm, "obtained")


@pytest.mark.parametrize(("host", "is_used"), [("a.corp.test", True), ("a.example.com", False)])
async def test_the_swarms_own_authority_is_in_use_while_a_route_is_in_its_domains(swarm, host, is_used):
    cluster = copy(swarm.cluster.store.cluster)
    cluster.spec.internal_domains.append("corp.test")
    await swarm.cluster.put(cluster)
    await swarm.cluster.put(Secret(id="ca", spec=SecretSpec(annotations=named("internal-ca", **{PURPOSE: AUTHORITY}))))
    await swarm.create("", "web", f"routes {{ host: '{host}' }}")
    if is_used:
        with pytest.raises(FailedPrecondition, match=r"internal-ca is in use by route a\.corp\.test;"):
            await remove(swarm, "internal-ca")
    await remove(swarm, "internal-ca", force=is_used)


async def test_without_revisions_an_operators_secret_outlasts_the_stack_if_no_deploy_has_labelled_it(swarm):
    for name, given in (("shop_key", {}), ("shop_own", {STACK: "shop"})):
        made = SecretSpec(annotations=named(name, **given), data=b"x")
        await swarm.do("ben", secrets_and_configs.create_file, secrets_and_configs.SECRET, made)
    state = state_of(swarm.cluster.store, "shop")
    references = [{"secret_name": name} for name in state.secrets]
    state.services = {"shop_web": Service(spec={"task": {"container": {"secrets": references}}})}
    assert [secret.spec.annotations.name for _, secret in external_by_hand(state, [])] == ["shop_key"]


def certificate(host):
    key = ec.generate_private_key(ec.SECP256R1())
    name, now = x509.Name.from_rfc4514_string("CN=test"), datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + datetime.timedelta(days=1))
    signed = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), False).sign(key, hashes.SHA256())
    return signed.public_bytes(Encoding.PEM) + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


async def test_only_admins_learn_the_name_of_a_notifier(swarm):
    await swarm.do("", notifiers.create_notifier, "n1", "pager", "json://example.com/", [])
    assert await uses(swarm, "secret", "notify-pager") == ["notifier pager"]
    set_caller(Caller(Kind.CALLER_USER, user="ann", user_role=OPERATOR))
    try:
        assert await uses(swarm, "secret", "notify-pager") == ["notifier"]
    finally:
        set_caller(LOCAL)


async def test_uses_of_an_image_are_matched_by_id_for_pinned_services_and_else_by_name(swarm):
    id = "sha256:" + "a" * 64
    await swarm.create("", "pinned", f"task {{ container {{ image: 'app:1@{id}' }} }}")
    await swarm.create("", "mounts", "task { container { mounts { type: TYPE_IMAGE source: 'app:1' target: '/a' } } }")
    assert await uses(swarm, "image", id) == ["service pinned"]
    assert await uses(swarm, "image", "docker.io/library/app:1") == ["service mounts"]
    for request in (("node", "a"), ("secret",)):
        with pytest.raises(InvalidArgument):
            await uses(swarm, *request)
