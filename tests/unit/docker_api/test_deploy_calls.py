"""What a deploy by Docker's client has just read serves its later requests, and no other command."""

import json
from types import SimpleNamespace

import pytest
from aiohttp.test_utils import TestClient, TestServer

from flota.docker_api import deploy_progress
from flota.docker_api.backend import Backend
from flota.docker_api.endpoints import images, services
from flota.docker_api.http import nothing
from flota.docker_api.server import application
from flota.specs.access.ownership import STACK
from flota.v1.control_pb2 import GetServiceRequest, UpdateServiceRequest
from flota.v1.local_pb2 import ResolveImageResponse
from tests.unit.cli.daemon import Daemon

SPEC = {"Name": "shop_web", "Labels": {STACK: "shop"}, "TaskTemplate": {"ContainerSpec": {"Image": "app"}}}


@pytest.fixture
def daemon(tmp_path):
    with Daemon(tmp_path) as daemon:
        daemon.begin()
        yield daemon


@pytest.fixture
async def backend(daemon):
    backend = Backend(daemon.host)
    yield backend
    await backend.close()


@pytest.fixture
async def docker(backend):
    async def begin(call):
        deploy_progress.on_info(call)
        await deploy_progress.on_network_list(call, "shop")
        return nothing()

    app = application(backend, [("GET", "/begin", begin), *services.ROUTES, *images.ROUTES], lambda _: None)
    async with TestClient(TestServer(app), headers={"User-Agent": "Docker-Client/28.2.2 (linux)"}) as client:
        yield client


async def begin_deploy(docker):
    await docker.get("/begin")
    return await (await docker.get("/services", params={"filters": json.dumps({"label": [f"{STACK}=shop"]})})).json()


async def test_a_deploy_resolves_an_image_once_and_the_next_one_again(docker, backend):
    digests = iter("abcdef")

    async def resolve(_):
        return ResolveImageResponse(digest=next(digests))

    async def resolved(*names):
        answers = [await (await docker.get(f"/distribution/{name}/json")).json() for name in names]
        return "".join(answer["Descriptor"]["digest"] for answer in answers)

    backend.agent = SimpleNamespace(ResolveImage=resolve)
    assert await resolved("app", "app") == "ab"
    await begin_deploy(docker)
    assert await resolved("app", "db", "app") == "cdc"
    await begin_deploy(docker)
    assert await resolved("app") == "e"


@pytest.mark.parametrize("sees_change", [False, True])
async def test_a_change_after_the_listing_is_not_lost(docker, backend, sees_change):
    await (await docker.post("/services/create", json=SPEC)).read()
    (listed,) = await begin_deploy(docker)
    web = (await backend.control.GetService(GetServiceRequest(service_id="shop_web"))).service
    web.spec.task.container.no_new_privileges = True
    request = UpdateServiceRequest(service_id=web.id, spec=web.spec, version=web.meta.version)
    changed = (await backend.control.UpdateService(request)).service
    version = changed.meta.version.index if sees_change else listed["Version"]["Index"]
    # This version of the API lacks the setting, so the request keeps the stored one.
    answer = await docker.post(f"/v1.43/services/{listed['ID']}/update?version={version}", json=SPEC)
    assert ("out of sequence" in await answer.text()) != sees_change
    stored = await backend.control.GetService(GetServiceRequest(service_id="shop_web"))
    assert stored.service.spec.task.container.no_new_privileges
