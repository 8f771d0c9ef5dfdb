"""A stack's operator names only middlewares that are the stack's or shared."""

import pytest

from flota.rpc.errors import PermissionDenied
from flota.specs.ownership import SHARED


def labels(values):
    return "annotations { " + " ".join(f"labels {{ key: '{k}' value: '{v}' }}" for k, v in values.items()) + " }"


DEFINES = labels({"traefik.enable": "true", "traefik.http.middlewares.zip.compress": "true"})
ROUTER = "routes { host: 'a.example.com' router { name: 'web' middlewares: 'zip@swarm' } }"
CHAIN = labels({"traefik.http.middlewares.all.chain.middlewares": "other, zip"})


@pytest.mark.parametrize("uses", [ROUTER, CHAIN])
async def test_another_stacks_middleware_must_be_shared(swarm, uses):
    await swarm.create("", "proxy", DEFINES, "edge")
    with pytest.raises(PermissionDenied, match=r"the middleware zip \(service proxy\) is of the stack edge"):
        await swarm.create("ben", "web", uses)
    await swarm.update("", "proxy", labels({SHARED: "shop"}))
    await swarm.create("ben", "web", uses)


async def test_an_unlimited_operator_needs_no_sharing_and_the_service_keeps_it(swarm):
    await swarm.create("", "proxy", DEFINES, "edge")
    await swarm.create("ann", "web", ROUTER, "shop")
    await swarm.update("ben", "web", "task { container { env: 'A=1' } }")


async def test_the_stacks_own_definition_comes_first(swarm):
    await swarm.create("", "proxy", DEFINES, "edge")
    await swarm.create("ben", "base", DEFINES)
    await swarm.create("ben", "web", ROUTER)
