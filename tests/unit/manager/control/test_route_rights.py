"""Rights of a stack's operator in the reverse proxy, and concurrent claims to the same host, volume or port."""

import asyncio

import pytest

from flota.manager.access.owners import caller_of, current_rights
from flota.manager.access.route_rights import check_guards, check_routes
from flota.manager.access.service_rights import check_service_change
from flota.manager.operations.networks import networks
from flota.manager.operations.secrets import secrets_and_configs
from flota.manager.operations.services import services, update_controls
from flota.rpc.auth.callers import set_caller
from flota.rpc.errors import PermissionDenied
from flota.specs.access.ownership import SHARED
from flota.specs.routing.reverse_proxy import PAGE, PURPOSE, USERS
from flota.specs.syntax.traefik import routes_of_labels
from flota.v1.control_pb2 import RetryCertificateRequest
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec, SecretSpec
from flota.v1.users_pb2 import Owner
from tests.unit.manager.control.cluster import HeldProposer
from tests.unit.manager.control.users import BIND, copy, denied, named, spec, volume

BANK = "Host(`bank.example.com`)"


def routed(name, stack, rule, priority=0):
    made = spec(name, stack=stack)
    router = f"traefik.http.routers.{name}"
    made.annotations.labels.update({f"{router}.rule": rule, f"{router}.priority": str(priority)})
    made.routes.extend(routes_of_labels(made).routes)
    return made


async def test_an_empty_catch_all_route_counts_as_a_change(swarm):
    await swarm.create("", "agent", BIND)
    with pytest.raises(PermissionDenied, match=r"so a change of routes\[0\] needs the role admin"):
        await swarm.update("ann", "agent", "routes {}")
    await swarm.create("", "site", "routes { host: 'bank.example.com' }", "bank")
    await swarm.create("ben", "web")
    with pytest.raises(PermissionDenied, match="overlaps, is of the stack bank"):
        await swarm.update("ben", "web", "routes {}")


@pytest.mark.parametrize(
    ("rule", "priority", "allowed"),
    [
        (f"{BANK} && PathPrefix(`/shop/cart`)", 999, True),
        (f"{BANK} && PathPrefix(`/shop/`)", 99, True),
        (f"{BANK} && PathPrefix(`/shop/`)", 999, False),
        (f"{BANK} && PathPrefix(`/shop`)", 99, False),
        (f"{BANK} && PathPrefix(`/shop/p`)", 999, False),
    ],
)
async def test_an_operators_router_must_stay_within_the_path_assigned_by_an_admin(swarm, rule, priority, allowed):
    await swarm.do("", services.create_service, routed("site", "bank", BANK))
    await swarm.do("", services.create_service, routed("pay", "bank", f"{BANK} && PathPrefix(`/shop/pay`)", 100))
    await swarm.create("", "web", "routes { host: 'bank.example.com' path: '/shop' }", "shop")
    updating = swarm.do("ben", services.update_service, "web", routed("web", "shop", rule, priority))
    if allowed:
        await updating
    else:
        with pytest.raises(PermissionDenied, match="overlaps, is of the stack bank"):
            await updating


@pytest.mark.parametrize("rule", ["PathPrefix(`/`)", "HostRegexp(`.+`)"])
async def test_a_router_for_all_hosts_keeps_its_rule_but_cannot_outrank_other_stacks(swarm, rule):
    await swarm.do("ben", services.create_service, routed("web", "shop", rule, 1))
    await swarm.do("", services.create_service, routed("site", "bank", BANK))
    await swarm.update("ben", "web", "task { container { env: 'A=1' } }")
    with pytest.raises(PermissionDenied, match="overlaps, is of the stack bank"):
        await swarm.do("ben", services.update_service, "web", routed("web", "shop", rule, 999))


async def test_the_route_of_a_shared_service_grants_no_path_on_another_stacks_host(swarm):
    assets = spec("assets", "routes { host: 'bank.example.com' path: '/assets' }", "cdn")
    assets.annotations.labels[SHARED] = "shop"
    await swarm.do("", services.create_service, assets)
    await swarm.create("ben", "logo", "routes { host: 'bank.example.com' path: '/assets/logo' }")
    await swarm.create("", "site", "routes { host: 'bank.example.com' }", "bank")
    with pytest.raises(PermissionDenied, match="overlaps, is of the stack bank"):
        await swarm.create("ben", "web", "routes { host: 'bank.example.com' path: '/assets/login' }")


def middleware(option, value):
    return f"annotations {{ labels {{ key: 'traefik.http.middlewares.m.{option}' value: '{value}' }} }}"


@pytest.mark.parametrize(
    ("text", "refused"),
    [
        ("routes { host: 'a.example.com' auth: 'http://sso' }", ""),
        ("routes { host: 'a.example.com' auth: 'http://later' }", ""),
        ("routes { host: 'a.example.com' auth: 'http://site/admin' }", "service site"),
        ("routes { host: 'a.example.com' auth: 'https://bank.example.com/admin' }", "service site"),
        (middleware("forwardAuth.address", "http://tasks.site"), "service site"),
        (middleware("basicAuth.usersFile", "/run/secrets/staff"), "secret staff"),
    ],
)
async def test_authentication_may_use_only_the_stacks_own_or_shared_services_and_secrets(swarm, text, refused):
    await swarm.create("", "site", "routes { host: 'bank.example.com' allowed: '10.0.0.0/8' }", "bank")
    await swarm.create("", "sso", "routes { auth_only: true }")
    staff = SecretSpec(annotations=named("staff", "bank", **{PURPOSE: USERS}), data=b"a:{SHA}" + b"a" * 27 + b"=")
    await swarm.do("", secrets_and_configs.create_file, secrets_and_configs.SECRET, staff)
    if refused:
        with pytest.raises(PermissionDenied, match=f"the {refused} is of the stack bank"):
            await swarm.create("ben", "web", text)
    await swarm.create("" if refused else "ben", "web", text, "shop")
    await swarm.update("ben", "web", "task { container { env: 'A=1' } }")


@pytest.mark.parametrize(
    "text",
    ["routes { host: 'a.example.com' }", volume("data"), "endpoint { ports { target_port: 80 published_port: 8080 } }"],
)
async def test_of_two_simultaneous_creates_one_gets_the_host_volume_or_port(swarm, text):
    proposer = HeldProposer(swarm.store)
    first = asyncio.create_task(swarm.create("cy", "blog_web", text))
    await proposer.until_waiting(1)
    second = asyncio.create_task(swarm.create("ben", "web", text))
    while not second.done():
        await asyncio.sleep(0)
        proposer.let_go()
    await first
    with pytest.raises(PermissionDenied, match="is of the stack blog"):
        await second


@pytest.mark.parametrize("operation", [update_controls.pause_update, update_controls.resume_update])
async def test_a_stacks_operator_pauses_and_resumes_only_own_services(swarm, operation):
    for name, stack in (("agent", "shop"), ("site", "bank")):
        await swarm.create("", name, BIND, stack)
        service = copy(swarm.cluster.service(name))
        service.update_status.state = "STATE_PAUSED" if operation is update_controls.resume_update else "STATE_UPDATING"
        await swarm.cluster.put(service)
    assert (await swarm.do("ben", operation, "agent")).update_status.state != service.update_status.state
    with pytest.raises(PermissionDenied, match="the service site is of the stack bank"):
        await swarm.do("ben", operation, "site")


@pytest.mark.parametrize(
    ("name", "alias", "allowed"),
    [
        ("shop_db", "db", True),
        ("Bank_db", "db", False),
        *(("shop_db", alias, False) for alias in ("bank_db", "db.bank", "tasks.bank_db", "bank_db.1")),
    ],
)
async def test_an_operator_cannot_take_another_stacks_dns_name_on_a_shared_network(swarm, name, alias, allowed):
    await swarm.do("", networks.create_network, NetworkSpec(annotations=named("proxy")))
    await swarm.create("", "bank_db", "task { networks { target: 'proxy' aliases: 'db' } }", "bank")
    creating = swarm.create("ben", name, f"task {{ networks {{ target: 'proxy' aliases: '{alias}' }} }}")
    if allowed:
        await creating
    else:
        with pytest.raises(PermissionDenied, match="the service bank_db, which DNS knows as"):
            await creating


@pytest.mark.parametrize("field", ["users_secret", "error_page"])
@pytest.mark.parametrize(("stack", "refusal"), [("shop", None), ("bank", "file is of the stack bank")])
async def test_a_route_uses_no_user_list_or_error_page_of_another_stack(swarm, field, stack, refusal):
    users = SecretSpec(annotations=named("file", stack, **{PURPOSE: USERS}), data=b"ann:$2y$05$" + b"a" * 53)
    page = ConfigSpec(annotations=named("file", stack, **{PURPOSE: PAGE}), data=b"Sorry")
    await swarm.do("", secrets_and_configs.create_file, secrets_and_configs.SECRET, users)
    await swarm.do("", secrets_and_configs.create_file, secrets_and_configs.CONFIG, page)
    with denied(refusal):
        await swarm.create("ben", "web", f"routes {{ host: 'shop.example.com' {field}: 'file' }}")


@pytest.mark.parametrize(
    ("user", "refusal"),
    [("ann", None), ("cy", None), ("ben", "is of the stack blog"), ("viewer", "needs the role operator")],
)
async def test_only_an_operator_of_a_hosts_stack_may_ask_for_its_certificate(swarm, user, refusal):
    await swarm.create("", "web", "routes { host: 'blog.example.com' }", "blog")
    cluster = copy(swarm.store.cluster)
    cluster.spec.acme.email = "ops@example.com"
    await swarm.cluster.put(cluster)
    set_caller(caller_of(Owner(user=user, serial="1"), ""))
    with denied(refusal):
        await swarm.cluster.control.RetryCertificate(RetryCertificateRequest(host="blog.example.com"), None)


async def test_a_tls_route_cannot_take_a_path_of_another_stacks_wildcard(swarm):
    await swarm.create("", "web", "routes { host: '*.example.com' }", "shop")
    await swarm.create("", "pay", "routes { host: '*.example.com' path: '/pay' }", "bank")
    passthrough = spec("web", "routes { host: '*.example.com' port: 443 protocol: PROTOCOL_PASSTHROUGH }")
    with denied("overlaps, is of the stack bank"):
        await swarm.do("ben", services.update_service, "web", passthrough)


@pytest.mark.parametrize(
    ("label", "value", "name"),
    [
        ("traefik.http.middlewares.sorry.errors.service", "pages", "pages pages"),
        ("traefik.tcp.routers.db.middlewares", "sorry", "middleware sorry"),
    ],
)
async def test_an_operators_error_service_and_tcp_middleware_resolve_only_in_their_stacks(swarm, label, value, name):
    db = spec("db")
    db.annotations.labels.update(
        {
            "traefik.enable": "true",
            "traefik.tcp.routers.db.rule": "HostSNI(`db.example.com`)",
            "traefik.tcp.routers.db.tls": "true",
            "traefik.tcp.services.db.loadbalancer.server.port": "5432",
            # An HTTP middleware does not define the TCP middleware of the same name.
            "traefik.http.middlewares.sorry.errors.status": "500",
            label: value,
        }
    )
    db.routes.extend(routes_of_labels(db).routes)
    assert (await swarm.do("ben", services.create_service, db)).name_limits == {name: "shop"}


async def test_a_path_on_the_operators_own_host_grants_none_on_another_host(swarm):
    await swarm.create("", "site", "routes { host: 'bank.example.com' }", "bank")
    await swarm.create("ben", "web", "routes { host: 'shop.example.com' path: '/login' }")
    with denied("overlaps, is of the stack bank"):
        await swarm.update("ben", "web", "routes { host: 'bank.example.com' path: '/login' }")


async def test_a_plain_route_cannot_take_a_part_of_another_stacks_router(swarm):
    await swarm.create("", "web", "routes { host: 'bank.example.com' }", "shop")
    await swarm.do("", services.create_service, routed("pay", "bank", f"{BANK} && PathPrefix(`/pay`)", 100))
    with denied("overlaps, is of the stack bank"):
        await swarm.update("ben", "web", "routes { host: 'bank.example.com' path: '/pay/card' }")


@pytest.mark.parametrize(("path", "refusal"), [("/p", None), ("/pay/card", "overlaps, is of the stack bank")])
async def test_against_a_plain_route_only_the_length_of_a_routers_path_counts(swarm, path, refusal):
    await swarm.create("", "web", "routes { host: 'bank.example.com' }", "shop")
    await swarm.create("", "pay", "routes { host: 'bank.example.com' path: '/pay' }", "bank")
    with denied(refusal):
        await swarm.do("ben", services.update_service, "web", routed("web", "shop", f"{BANK} && PathPrefix(`{path}`)"))


@pytest.mark.parametrize(("host", "theirs"), [("db.example.com", "protocol: PROTOCOL_TCP"), ("", "path: '/pay'")])
async def test_a_low_priority_gives_a_tls_router_no_share_of_another_stacks_route(swarm, host, theirs):
    await swarm.create("", "web", f"routes {{ host: '{host}' }}", "shop")
    other = spec("db", f"routes {{ host: '{host}' {theirs} router {{ priority: 9 }} }}", "bank")
    await swarm.cluster.put(Service(id="db", spec=other))
    mine = spec("mine", f"routes {{ host: '{host}' protocol: PROTOCOL_TCP router {{ priority: 1 }} }}")
    tx = swarm.store.trial()
    ben = current_rights(tx, caller_of(Owner(user="ben", serial="1")))
    with denied("overlaps, is of the stack bank"):
        check_routes(tx, ben, mine, None)


@pytest.mark.parametrize(("stack", "refusal"), [("shop", None), ("blog", "the service login is of the stack bank")])
async def test_only_an_alias_in_the_same_stack_hides_another_stacks_auth_service(swarm, stack, refusal):
    await swarm.do("", networks.create_network, NetworkSpec(annotations=named("net")))
    await swarm.create("", "login", "routes { host: 'bank.example.com' }", "bank")
    aliased = "routes { host: 'id.example.com' } task { networks { target: 'net' aliases: 'login' } }"
    await swarm.create("cy", "id", aliased, stack)
    with denied(refusal):
        await swarm.create("cy", "web", "routes { host: 'shop.example.com' auth: 'http://login/check' }", "shop")


def check_for_ben(swarm, check, text, before=None):
    tx = swarm.store.trial()
    ben = current_rights(tx, caller_of(Owner(user="ben", serial="1")))
    check(tx, ben, spec("web", text, "shop"), None if before is None else spec("web", before, "shop"))


@pytest.mark.parametrize(
    ("check", "text"),
    [
        (check_routes, "routes { host: 'bank.example.com' path: '/shop' }"),
        (check_guards, "routes { host: 'shop.example.com' auth: 'http://site' }"),
    ],
)
async def test_an_operator_keeps_a_route_that_only_an_admin_could_add(swarm, check, text):
    await swarm.create("", "site", "routes { host: 'bank.example.com' }", "bank")
    check_for_ben(swarm, check, text, before=text)
    with denied("is of the stack bank"):
        check_for_ben(swarm, check, text)


async def test_the_route_of_an_auth_service_neither_takes_nor_grants_a_host(swarm):
    await swarm.create("", "site", "routes { host: 'bank.example.com' }", "bank")
    await swarm.create("ben", "sso", "routes { auth_only: true }")
    with denied("overlaps, is of the stack bank"):
        check_for_ben(swarm, check_routes, "routes { path: '/login/now' }")


async def test_another_stacks_route_for_all_hosts_reserves_no_named_host(swarm):
    await swarm.create("", "site", "routes {}", "bank")
    check_for_ben(swarm, check_routes, "routes { host: 'shop.example.com' }")


async def test_a_router_with_the_same_priority_counts_as_displacing_another(swarm):
    await swarm.create("", "web", "routes { host: 'bank.example.com' }", "shop")
    await swarm.do("", services.create_service, routed("pay", "bank", f"{BANK} && PathPrefix(`/pay`)", 100))
    with denied("overlaps, is of the stack bank"):
        await swarm.do("ben", services.update_service, "web", routed("web", "shop", f"{BANK} && PathPrefix(`/p`)", 100))


async def test_a_user_list_may_be_created_after_the_middleware_that_names_it(swarm):
    check_for_ben(swarm, check_guards, middleware("basicAuth.usersFile", "/run/secrets/later"))


async def test_a_tls_route_takes_nothing_from_a_web_route_of_exactly_its_host(swarm):
    await swarm.create("", "web", "routes { host: 'bank.example.com' }", "shop")
    await swarm.create("", "pay", "routes { host: 'bank.example.com' path: '/pay' }", "bank")
    check_for_ben(swarm, check_routes, "routes { host: 'bank.example.com' protocol: PROTOCOL_PASSTHROUGH }")


async def test_an_alias_that_the_update_removes_hides_no_auth_service_of_another_stack(swarm):
    await swarm.do("", networks.create_network, NetworkSpec(annotations=named("net")))
    await swarm.create("", "login", "routes { host: 'bank.example.com' }", "bank")
    await swarm.create(
        "ben", "web", "routes { host: 'id.example.com' } task { networks { target: 'net' aliases: 'login' } }"
    )
    with denied("the service login is of the stack bank"):
        check_for_ben(swarm, check_guards, "routes { host: 'shop.example.com' auth: 'http://login/check' }")


async def test_a_route_may_name_a_user_list_that_does_not_exist(swarm):
    check_for_ben(swarm, check_service_change, "routes { host: 'shop.example.com' users_secret: 'removed' }")
