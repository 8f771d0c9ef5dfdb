"""/_ping, /version, /info, /auth."""

from collections import Counter
from typing import Any

import grpc.aio
from aiohttp import web

from flota.base.wall_time import wall_time
from flota.docker_api import deploy_progress, local_containers
from flota.docker_api.api_versions import NEWEST, OLDEST
from flota.docker_api.failures import failure_of
from flota.docker_api.http import Call, Route, answer
from flota.docker_api.translation import build, container, disk_usage, image, machine, volume
from flota.rpc.errors import InvalidArgument
from flota.specs.images.registry_logins import encoded, registry_host
from flota.v1.control_pb2 import GetClusterRequest, ListNodesRequest
from flota.v1.local_pb2 import (
    CheckRegistryAuthRequest,
    GetBuildCacheRequest,
    InfoRequest,
    ListImagesRequest,
    ListVolumesRequest,
)

# Timeout in seconds for cluster queries, so that a manager without a leader still returns its local data.
_CLUSTER_LIMIT = 3.0
# The kinds of disk usage, by their names in /system/df.
_OBJECTS = ("container", "image", "volume", "build-cache")


def _text(version: tuple[int, int]) -> str:
    return ".".join(map(str, version))


async def ping(call: Call) -> web.StreamResponse:
    """OK, with the node's role in a header."""
    deploy_progress.on_ping(call)
    info = await call.backend.local.Info(InfoRequest())
    headers = {"Swarm": machine.swarm_header(info), "Cache-Control": "no-cache, no-store, must-revalidate"}
    headers["Pragma"] = "no-cache"
    # Docker 20.10 supports both builders, and this header selects the classic one. Newer clients use BuildKit's
    # protocol if they have buildx.
    headers["Builder-Version"] = "1"
    body = b"" if call.request.method == "HEAD" else b"OK"
    return web.Response(body=body, headers=headers, content_type="text/plain", charset="utf-8")


async def version(call: Call) -> web.StreamResponse:
    """Version of flota and of the API."""
    info = await call.backend.local.Info(InfoRequest())
    return answer(machine.version_of(info, _text(NEWEST), _text(OLDEST)))


async def info(call: Call) -> web.StreamResponse:
    """Return information about this machine and, if available, its cluster."""
    deploy_progress.on_info(call)
    local_info = await call.backend.local.Info(InfoRequest())
    swarm = machine.swarm_of(local_info)
    if machine.is_manager(local_info):
        try:
            cluster = await call.backend.control.GetCluster(GetClusterRequest(), timeout=_CLUSTER_LIMIT)
            nodes = await call.backend.control.ListNodes(ListNodesRequest(), timeout=_CLUSTER_LIMIT)
            swarm = machine.with_cluster(swarm, cluster.cluster, list(nodes.nodes))
        except grpc.aio.AioRpcError as error:
            is_late = error.code() == grpc.StatusCode.DEADLINE_EXCEEDED
            reason = f"no leader has answered within {_CLUSTER_LIMIT:g} s" if is_late else str(failure_of(error))
            swarm["Error"] = swarm["Error"] or reason
    try:
        states = [container.status(one) for one in await local_containers.all_of(call)]
    except grpc.aio.AioRpcError:
        # The worker is restarting.
        states = ["running"] * local_info.containers_running
    return answer(machine.info_of(local_info, swarm, states))


async def auth(call: Call) -> web.StreamResponse:
    """Check credentials with a registry."""
    given = await call.body()
    login = encoded({key: given.text(key) for key in ("username", "password")})
    registry = registry_host(given.text("serveraddress"))
    await call.backend.agent.CheckRegistryAuth(CheckRegistryAuthRequest(registry=registry, registry_auth=login))
    return answer({"Status": "Login Succeeded", "IdentityToken": ""})


async def usage(call: Call) -> web.StreamResponse:
    """Return this machine's disk usage, limited to the object kinds in `type` if given."""
    wanted = set(call.parameters.getall("type", _OBJECTS))
    if unknown := wanted - set(_OBJECTS):
        raise InvalidArgument.of("type", min(unknown), f"one of {', '.join(_OBJECTS)} is needed")
    agent = call.backend.agent
    shown: dict[str, Any] = {"LayersSize": 0, "BuilderSize": 0}
    if "image" in wanted:
        found = await agent.ListImages(ListImagesRequest())
        used = Counter(one.image_id for one in await local_containers.all_of(call))
        shown["LayersSize"] = found.layers_bytes
        shown["Images"] = [image.listed(each, call.version) | {"Containers": used[each.id]} for each in found.images]
    if "container" in wanted:
        networks = await local_containers.networks(call)
        now = wall_time()
        existing = await local_containers.with_images(call, await local_containers.all_of(call))
        sizes = await local_containers.sizes(call)
        shown["Containers"] = [container.listed(one, networks, now) | sizes(one) for one in existing]
    if "volume" in wanted:
        volumes = (await agent.ListVolumes(ListVolumesRequest(sizes=True))).volumes
        await call.backend.hide_passwords(each.options for each in volumes)
        shown["Volumes"] = [volume.shown(each, sizes=True) for each in volumes]
    if "build-cache" in wanted:
        shown["BuildCache"] = build.cached(await agent.GetBuildCache(GetBuildCacheRequest()))
        shown["BuilderSize"] = sum(one["Size"] for one in shown["BuildCache"])
    # Older clients read the fields in `shown`. Newer clients read the fields that `disk_usage.usage` adds.
    return answer(shown | disk_usage.usage(shown, verbose=call.flag("verbose")))


async def plugins(call: Call) -> web.StreamResponse:
    """An empty list: flota has no plugins, but dashboards ask for them."""
    return answer([])


ROUTES: list[Route] = [
    ("GET", "/_ping", ping),
    ("HEAD", "/_ping", ping),
    ("GET", "/version", version),
    ("GET", "/info", info),
    ("POST", "/auth", auth),
    ("GET", "/system/df", usage),
    ("GET", "/plugins", plugins),
]
