"""/containers: create, start and rename standalone containers (`docker run`)."""

from typing import Any

import grpc
import grpc.aio
from aiohttp import web

from flota.docker_api import local_containers, selection
from flota.docker_api.endpoints.containers import stop_request
from flota.docker_api.failures import HttpFailure, failure_of
from flota.docker_api.http import Call, Route, answer, nothing
from flota.docker_api.selection import Container
from flota.docker_api.translation import container
from flota.docker_api.translation.machine import is_manager
from flota.docker_api.translation.standalone import (
    attachment,
    gateway_priority,
    links,
    network_mode,
    plain_container,
    update_of,
)
from flota.docker_api.translation.standalone_mounts import lenders
from flota.rpc.errors import InvalidArgument, NotFound, Unsupported, reason_of
from flota.specs.containers.links import parse_link
from flota.specs.docker_api import responses
from flota.specs.docker_api.filters import select
from flota.specs.docker_api.go_json import IMAGE_CONFIG, read_json
from flota.specs.images.platforms import normal_architecture
from flota.specs.messages.error_reasons import Reason
from flota.specs.networks.network_options import BINDING_OPTION, BRIDGE, HOST, NONE, SHARED
from flota.v1.containers_pb2 import (
    ConnectContainerRequest,
    CreateContainerRequest,
    PlainContainer,
    RemoveContainerRequest,
    RenameContainerRequest,
    StartContainerRequest,
    UpdateContainerRequest,
)
from flota.v1.control_pb2 import GetNetworkRequest
from flota.v1.local_pb2 import InfoRequest, InspectImageRequest
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import NetworkAttachmentConfig

# flota's error → the text that Docker's CLI maps to exit status 127 or 126.
_PROGRAM_ERRORS: dict[Reason | None, str] = {
    Reason.PROGRAM_NOT_FOUND: "executable file not found in $PATH",
    Reason.PROGRAM_NOT_EXECUTABLE: "permission denied",
}


async def create(call: Call) -> web.StreamResponse:
    """Create a container without starting it. If the image is missing, return 404 so that clients pull it."""
    given = await call.body()
    if not given.text("Image"):
        raise InvalidArgument("Config cannot be empty in order to create a container: Image is needed")
    image = await _image(call, given.text("Image"))
    _check_platform(given.text("Image"), image, call.query("platform"))
    first = await local_containers.bridge(call, network_mode(given))
    binding = first.spec.driver.options.get(BINDING_OPTION, "") if first is not None else ""
    lent = {
        name: (await _referenced(call, name)).task.spec.container.mounts
        for name, _ in lenders(given.part("HostConfig"))
    }
    wanted = plain_container(call.query("name"), given, image.get("config") or {}, binding, lent)
    for network in wanted.task.spec.networks:
        name = network.target
        if name.startswith(SHARED):
            other = (await _referenced(call, name.removeprefix(SHARED))).task
            network.target = SHARED + other.id
            hostname = other.spec.container.hostname
            # A hostname template is expanded only for its own container, so it cannot be copied.
            is_text = hostname and "{{" not in hostname
            wanted.task.spec.container.hostname = hostname if is_text else container.container_id(other)[:12]
            continue
        await resolve(call, network)
        if name in wanted.gateway_priorities:
            wanted.gateway_priorities[network.target] = wanted.gateway_priorities.pop(name)
    for link in links(given.part("HostConfig")):
        await _link(call, link, wanted)
    if wanted.options.pid_namespace_of:
        other_one = await _referenced(call, wanted.options.pid_namespace_of)
        if other_one.plain is None:
            raise Unsupported("the PID namespace of a service's task cannot be joined: its service replaces it")
        wanted.options.pid_namespace_of = other_one.task.id
    made = await call.backend.containers.CreateContainer(CreateContainerRequest(container=wanted))
    return answer({"Id": made.container.task.id, "Warnings": []}, 201)


async def _referenced(call: Call, name: str) -> container.Local:
    """Find the container whose volumes, namespace or address the new container refers to.

    Raises 400 if it does not exist, because a 404 would make clients pull the image.
    """
    try:
        return await local_containers.find(call, name)
    except NotFound as error:
        raise HttpFailure(400, str(error)) from None


def _check_platform(name: str, image: dict[str, Any], wanted: str) -> None:
    """Raise 404 if the image is not for the `wanted` platform. Clients then pull the image for that platform."""
    os_name, _, architecture = wanted.partition("/")
    architecture = normal_architecture(architecture.partition("/")[0])
    own = image.get("os") or "linux", normal_architecture(image.get("architecture") or "")
    if wanted and (os_name.lower() != own[0] or architecture not in ("", own[1])):
        raise HttpFailure(
            404,
            f"image with reference {name} was found but its platform ({'/'.join(own)}) does not match the specified "
            f"platform ({wanted})",
        )


async def _link(call: Call, text: str, wanted: PlainContainer) -> None:
    """Apply one entry of HostConfig.Links: a legacy link on the network `bridge`, a DNS alias on other networks."""
    name, alias = parse_link(text)
    first = wanted.task.spec.networks[0]
    if first.target in (HOST, NONE):
        raise InvalidArgument(f"conflicting options: {first.target} type networking can't be used with links")
    if first.target != BRIDGE:
        for network in wanted.task.spec.networks:
            if (name, alias) not in map(parse_link, network.links):
                network.links.append(f"{name}:{alias}")
        return
    [other] = await local_containers.with_images(call, [await _referenced(call, name)])
    if other.plain is None or not any(each.target == BRIDGE for each in other.task.spec.networks):
        raise HttpFailure(400, f"Cannot link to /{name}, as it does not belong to the default network")
    if alias not in (link.alias for link in wanted.links):
        wanted.links.add(container_id=other.task.id, alias=alias, ports=other.exposed)


async def _image(call: Call, name: str) -> dict[str, Any]:
    try:
        found = await call.backend.agent.InspectImage(InspectImageRequest(reference=name))
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.NOT_FOUND:
            raise HttpFailure(404, f"No such image: {name}") from None
        raise
    configuration: dict[str, Any] = read_json(found.configuration, IMAGE_CONFIG)
    return configuration


class _NoSuchNetwork(HttpFailure):
    """Its status differs between the endpoints."""


async def resolve(call: Call, wanted: NetworkAttachmentConfig) -> None:
    """Replace the network's name by its id.

    Raises 400 when it does not exist: on a 404 clients would pull the image.
    """
    name = wanted.target
    network = await _network(call, name)
    if network is not None:
        if responses.network_scope(network) == "swarm" and not network.spec.attachable:
            raise HttpFailure(403, f"Could not attach to network {name}: network {name} not manually attachable")
        wanted.target = network.id
    elif not await _is_worker(call):
        raise _NoSuchNetwork(400, f"network {name} not found")


async def _network(call: Call, wanted: str) -> Network | None:
    """Find a network by id, name or id prefix: first among local networks, then (on a manager) among swarm networks.

    Raises InvalidArgument if several match, and AioRpcError if the managers cannot answer.
    """
    if (local := await local_containers.bridge(call, wanted)) is not None:
        return local
    if not is_manager(await call.backend.local.Info(InfoRequest())):
        return None
    try:
        return (await call.backend.last_known.GetNetwork(GetNetworkRequest(network_id=wanted))).network
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.NOT_FOUND:
            return None
        raise


async def _is_worker(call: Call) -> bool:
    """Whether this machine is a worker: only managers know the swarm's networks."""
    info = await call.backend.local.Info(InfoRequest())
    return bool(info.node_id) and not is_manager(info)


async def start(call: Call) -> web.StreamResponse:
    """Start a standalone container."""
    if call.query("checkpoint"):
        raise Unsupported("--checkpoint is not supported: a container always starts from the beginning")
    plain = await local_containers.find_plain(call, "start")
    if plain.paused:
        raise HttpFailure(409, "cannot start a paused container, try unpause instead")
    try:
        response = await call.backend.containers.StartContainer(StartContainerRequest(id=plain.task.id))
    except grpc.aio.AioRpcError as error:
        failure = failure_of(error)
        if words := _PROGRAM_ERRORS.get(reason_of(error)):
            raise HttpFailure(failure.status, f"{failure}: {words}") from None
        raise failure from None
    return nothing(304 if response.unchanged else 204)


async def restart(call: Call) -> web.StreamResponse:
    """Stop a standalone container if it is running, then start it."""
    plain = await local_containers.find_plain(call, "restart")
    request = stop_request(call, plain.task.id)
    request.restart = True
    await call.backend.containers.StopContainer(request)
    return nothing(204)


async def rename(call: Call) -> web.StreamResponse:
    """Rename a standalone container."""
    plain = await local_containers.find_plain(call, "rename")
    name = call.query("name").removeprefix("/")
    await call.backend.containers.RenameContainer(RenameContainerRequest(id=plain.task.id, name=name))
    return nothing(204)


async def update(call: Call) -> web.StreamResponse:
    """Update a container's limits and restart policy. Omitted fields keep their values."""
    plain = await local_containers.find_plain(call, "update")
    request = update_of(plain, await call.body(), clears_throttles=call.version >= (1, 55))
    await call.backend.containers.UpdateContainer(request)
    return answer({"Warnings": []})


async def unlink(call: Call) -> web.StreamResponse:
    """Remove a legacy link: `docker rm --link CONTAINER/ALIAS`."""
    if not call.flag("link"):
        raise NotFound(f"No such container: {call.name()}/{call.name('alias')}")
    plain = await local_containers.find_plain(call, "unlink")
    await call.backend.containers.UpdateContainer(UpdateContainerRequest(id=plain.task.id, unlink=call.name("alias")))
    return nothing(204)


async def connect(call: Call) -> web.StreamResponse:
    """Connect a container to a network: at once if the container is running, otherwise at its next start."""
    given = await call.body()
    local = await _find_standalone(call, given.text("Container"))
    endpoint, name = given.part("EndpointConfig"), call.name()
    request = ConnectContainerRequest(id=local.task.id, gateway_priority=gateway_priority(endpoint))
    request.attachment.CopyFrom(attachment(name, endpoint))
    try:
        await resolve(call, request.attachment)
        await call.backend.containers.ConnectContainer(request)
    except _NoSuchNetwork as error:
        raise HttpFailure(404, f"Could not attach to network {name}: {error}") from None
    except grpc.aio.AioRpcError as error:
        failure = failure_of(error)
        if error.code() == grpc.StatusCode.NOT_FOUND:
            raise HttpFailure(404, f"Could not attach to network {name}: {failure}") from None
        status = 403 if reason_of(error) is Reason.ATTACHMENT_REFUSED else failure.status
        raise HttpFailure(status, str(failure)) from None
    return nothing(200)


async def disconnect(call: Call) -> web.StreamResponse:
    """Disconnect a container from a network: at once if the container is running, otherwise at its next start."""
    given = await call.body()
    local = await _find_standalone(call, given.text("Container"))
    network = await _network(call, call.name())
    is_there = any(call.name() in (each.network_id, each.target) for each in local.task.networks)
    if network is None and not is_there and not await _is_worker(call):
        raise NotFound(f"network {call.name()} not found")
    request = ConnectContainerRequest(id=local.task.id, disconnect=True)
    request.attachment.target = network.id if network is not None else call.name()
    await call.backend.containers.ConnectContainer(request)
    return nothing(200)


async def _find_standalone(call: Call, name: str) -> container.Local:
    """The container whose networks are to be changed. Raises NotFound, Unsupported."""
    local = await local_containers.find(call, name)
    if local.plain is None:
        service = local.task.service_annotations.name
        raise Unsupported(
            f"a container of service {service} is on the networks of its service: docker service update --network-add "
            "or --network-rm"
        )
    return local


async def prune(call: Call) -> web.StreamResponse:
    """Remove stopped containers."""
    wanted = call.filters(selection.CONTAINERS_PRUNE)
    deleted: list[str] = []
    reclaimed = 0
    sizes = await local_containers.sizes(call)
    existing = [Container(local) for local in await local_containers.plain_ones(call)]
    blank = Container(container.Local(Task()))
    for local in (one.local for one in select(selection.CONTAINERS_PRUNE, wanted, existing, blank)):
        if container.status(local) in ("running", "paused", "restarting"):
            continue
        if removed := await _removed(call, local.plain):
            deleted.append(removed)
            reclaimed += sizes(local)["SizeRw"]
    return answer({"ContainersDeleted": deleted or None, "SpaceReclaimed": reclaimed})


async def _removed(call: Call, plain: PlainContainer | None) -> str:
    """Remove a container and return its id. Return "" if it was removed or started in the meantime."""
    assert plain is not None
    try:
        await call.backend.containers.RemoveContainer(RemoveContainerRequest(id=plain.task.id))
    except grpc.aio.AioRpcError as error:
        if error.code() not in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.FAILED_PRECONDITION):
            raise
        return ""
    return plain.task.id


ROUTES: list[Route] = [
    ("POST", "/containers/create", create),
    ("POST", "/containers/prune", prune),
    ("POST", "/networks/{id}/connect", connect),
    ("POST", "/networks/{id}/disconnect", disconnect),
    ("POST", "/containers/{id}/start", start),
    ("POST", "/containers/{id}/restart", restart),
    ("POST", "/containers/{id}/rename", rename),
    ("POST", "/containers/{id}/update", update),
    ("DELETE", "/containers/{id}/{alias}", unlink),
]
