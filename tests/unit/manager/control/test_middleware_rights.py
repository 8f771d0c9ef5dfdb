"""Names that a stack's operator uses resolve only to that stack's or shared objects, even after later changes."""

from dataclasses import replace

import pytest

from flota.manager.access.route_rights import limit_names
from flota.manager.operations.admission.routes import catalog_of
from flota.manager.operations.services import services
from flota.rpc.auth.callers import LOCAL
from flota.specs.access.ownership import SHARED
from flota.specs.routing.resolving import resolve
from flota.v1.objects_pb2 import Service
from tests.unit.manager.control.middlewares import ROUTER, labels
from tests.unit.manager.control.users import spec

DEFINES = labels({"traefik.enable": "true", "traefik.http.middlewares.zip.compress": "true"})
CHAIN = labels({"traefik.http.middlewares.all.chain.middlewares": "zip"}) + ROUTER.replace("zip@swarm", "all")
OTHER_KIND = labels({"traefik.tcp.middlewares.zip.ipallowlist.sourcerange": "::1"}) + ROUTER


def resolution(swarm):
    return resolve(swarm.cluster.service("web"), catalog_of(swarm.store))[0].resolution


@pytest.mark.parametrize("uses", [ROUTER, CHAIN, OTHER_KIND])
async def test_another_stacks_middleware_must_be_shared(swarm, uses):
    await swarm.create("", "proxy", DEFINES, "edge")
    await swarm.create("ben", "web", uses)
    await swarm.update("", "web", "task { container { env: 'A=1' } }")
    assert f"another team's, and lacks the label {SHARED}=shop" in resolution(swarm).closed
    await swarm.update("", "proxy", labels({SHARED: "shop"}))
    assert resolution(swarm).steps[0].compress


async def test_an_unrestricted_operator_may_use_an_unshared_middleware_and_the_service_keeps_it(swarm):
    await swarm.create("", "proxy", DEFINES, "edge")
    await swarm.create("ann", "web", ROUTER, "shop")
    await swarm.update("ben", "web", "task { container { env: 'A=1' } }")
    assert resolution(swarm).steps[0].compress


async def test_the_stacks_own_middleware_may_be_defined_later_and_has_no_foreign_fallback(swarm):
    await swarm.create("", "proxy", DEFINES, "edge")
    await swarm.create("ben", "web", ROUTER)
    await swarm.create("ben", "base", DEFINES)
    assert resolution(swarm).steps[0].compress
    await swarm.do("ben", services.remove_service, "base")
    assert "another team's" in resolution(swarm).closed


async def test_removing_a_services_own_middleware_does_not_expose_another_stacks(swarm):
    await swarm.create("", "proxy", DEFINES, "edge")
    await swarm.create("", "web", DEFINES + ROUTER, "shop")
    await swarm.do("ben", services.update_service, "web", spec("web", ROUTER))
    assert "another team's" in resolution(swarm).closed


async def test_a_name_limit_is_kept_for_rollback_and_lifted_when_an_admin_uses_the_name(swarm):
    await swarm.create("", "proxy", DEFINES, "edge")
    await swarm.create("ben", "web", ROUTER)
    await swarm.do("ben", services.update_service, "web", spec("web"))
    assert swarm.cluster.service("web").name_limits == {"middleware zip": "shop"}
    await swarm.update("", "web", ROUTER)
    assert resolution(swarm).steps[0].compress


@pytest.mark.parametrize("host", ["site", "tasks.site", "tasks.example.com"])
async def test_forward_auth_does_not_resolve_to_a_service_of_another_stack(swarm, host):
    await swarm.create("ben", "web", f"routes {{ host: 'a.example.com' auth: 'http://{host}/admin' }}")
    await swarm.create("", "site", "routes { host: 'tasks.example.com' }", "bank")
    assert "no such service" in resolution(swarm).closed
    await swarm.update("", "site", "routes { auth_only: true }")
    assert resolution(swarm).steps[0].auth.service_id == swarm.cluster.service("site").id


@pytest.mark.parametrize(("field", "is_kept"), [("spec", True), ("previous_spec", True), (None, False)])
def test_a_name_limit_lasts_while_a_rollback_could_restore_the_name(field, is_kept):
    stored = Service(**{field: spec("web", "routes { auth: 'http://sso' }")} if field else {})
    service = Service(name_limits={"service sso": "shop"})
    limit_names(LOCAL, service, stored)
    assert bool(service.name_limits) == is_kept


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("routes { router { middlewares: ['zip@file', '@swarm'] } }", set()),
        # Without traefik.enable, the labels define no middleware.
        (DEFINES.replace("true", "false") + "routes { router { middlewares: 'zip' } }", {"middleware zip"}),
    ],
)
def test_only_a_middleware_that_other_services_labels_could_define_is_limited(text, names):
    service = Service(spec=spec("web", text))
    limit_names(replace(LOCAL, stacks=frozenset({"shop"})), service, None)
    assert set(service.name_limits) == names
