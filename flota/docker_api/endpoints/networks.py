"""/networks: swarm networks, and this machine's local networks (bridge, host, none and user-defined bridges)."""

import asyncio
import time

import grpc
import grpc.aio
from aiohttp import web

from flota.docker_api import deploy_progress, local_containers, selection, stack_deploys
from flota.docker_api.failures import HttpFailure
from flota.docker_api.http import Call, Route, answer, nothing
from flota.docker_api.translation import container, requests
from flota.docker_api.translation.machine import is_manager
from flota.docker_api.translation.unsupported import refuse_of_bridge
from flota.rpc.errors import AlreadyExists, NotFound, Unsupported
from flota.specs.docker_api import responses
from flota.specs.docker_api.filters import select
from flota.specs.docker_api.swarm_filters import NETWORKS, AnyNetwork, networks_of
from flota.specs.findings import Finding
from flota.specs.networks.network_options import BRIDGE, PREDEFINED
from flota.specs.services.ineffective import clean_overlay, mistyped_encryption
from flota.specs.task_states import is_terminal
from flota.v1.containers_pb2 import CreateBridgeRequest, RemoveBridgeRequest
from flota.v1.control_pb2 import (
    CreateNetworkRequest,
    GetNetworkRequest,
    ListFilters,
    ListNetworksRequest,
    ListNodesRequest,
    ListServicesRequest,
    ListTasksRequest,
    RemoveNetworkRequest,
)
from flota.v1.local_pb2 import InfoRequest
from flota.v1.objects_pb2 import Network, Task
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import PortConfig, TaskState

# While tasks on a network are stopping, its removal is retried every _PAUSE seconds for up to _TIMEOUT seconds. A
# task's stop grace period is 10 s by default.
_TIMEOUT, _PAUSE = 60.0, 0.2
_ALIVE = ("running", "paused")


async def _of_swarm(call: Call) -> tuple[list[Network], bool]:
    """Return the swarm's networks, and whether a quorum confirmed them. A worker has none.

    Without a quorum, Docker lists only the networks that exist on the node, so that its own containers stay usable.
    """
    if not is_manager(await call.backend.local.Info(InfoRequest())):
        return [], False
    try:
        return list((await call.backend.control.ListNetworks(ListNetworksRequest())).networks), True
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.UNAVAILABLE:
            raise
    networks = await local_containers.swarm_networks(call)
    used = await _used_here(call)
    return [network for network in networks if network.id in used], False


async def _used(call: Call) -> set[str]:
    """Ids of networks that services use."""
    return networks_of((await call.backend.control.ListServices(ListServicesRequest())).services)


async def ls(call: Call) -> web.StreamResponse:
    """List the networks that match the filters."""
    wanted = call.filters(NETWORKS)
    for stack in deploy_progress.stacks_in(wanted.get("label")):
        await deploy_progress.on_network_list(call, stack)
    of_swarm, is_current = await _of_swarm(call)
    used = await _used_anywhere(call, is_current) if "dangling" in wanted else set()
    existing = [AnyNetwork(each, each.id in used) for each in (*await local_containers.bridges(call), *of_swarm)]
    found = select(NETWORKS, wanted, existing, AnyNetwork(Network()))
    return answer([responses.network(each.network) for each in found])


async def _used_anywhere(call: Call, with_services: bool) -> set[str]:
    """Return the ids of the networks that local containers use and, `with_services`, that services use."""
    return {*await _used_here(call), *(await _used(call) if with_services else ())}


async def inspect(call: Call) -> web.StreamResponse:
    """Inspect a network by id or name, including this node's containers on the network."""
    scope = call.query("scope")
    # The predefined networks are found in any scope, because services refer to them like swarm networks.
    if (scope in ("", "local") or call.name() in PREDEFINED) and (
        local := await local_containers.bridge(call, call.name())
    ) is not None:
        tasks = [one.task for one in await local_containers.all_of(call) if container.status(one) in _ALIVE]
        return answer(responses.network(local) | {"Containers": responses.endpoints(local, tasks)})
    if scope not in ("", "swarm", "global"):
        raise NotFound(f"network {call.name()} not found")
    return await _inspect_of_swarm(call)


async def _used_here(call: Call) -> set[str]:
    """Ids of networks that containers of this machine use."""
    containers = await local_containers.all_of(call)
    return {each.network_id for one in containers for each in one.task.networks if each.addresses}


async def _inspect_of_swarm(call: Call) -> web.StreamResponse:
    control = call.backend.control
    try:
        network = (await control.GetNetwork(GetNetworkRequest(network_id=call.name()))).network
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.FAILED_PRECONDITION:
            raise NotFound(f"network {call.name()} not found") from None
        if error.code() == grpc.StatusCode.UNAVAILABLE and (shown := await _inspect_without_quorum(call)) is not None:
            return shown
        raise
    tasks = [one.task for one in await local_containers.plain_ones(call)]
    here = (await call.backend.local.Info(InfoRequest())).node_id
    states = [TaskState.TASK_STATE_RUNNING]
    request = ListTasksRequest(filters=ListFilters(node_ids=[here], desired_states=states))
    tasks += (await control.ListTasks(request)).tasks
    shape = responses.network(network) | {"Containers": responses.endpoints(network, tasks)}
    if call.flag("verbose"):
        request = ListTasksRequest(filters=ListFilters(desired_states=states))
        everywhere = [task for task in (await control.ListTasks(request)).tasks if _is_on(task, network)]
        services = (await control.ListServices(ListServicesRequest())).services
        nodes = (await control.ListNodes(ListNodesRequest())).nodes
        shape |= {
            "Services": responses.network_services(network, services, everywhere),
            "Peers": responses.network_peers(nodes, everywhere),
        }
    return answer(shape)


async def _inspect_without_quorum(call: Call) -> web.StreamResponse | None:
    """Show a swarm network if a container of this node is on it, as Docker does. Return None for any other.

    Raises AioRpcError if this manager does not know the name: clients inspect a local network before they create it.
    """
    network = (await call.backend.last_known.GetNetwork(GetNetworkRequest(network_id=call.name()))).network
    tasks = [one.task for one in await local_containers.all_of(call) if container.status(one) in _ALIVE]
    endpoints = responses.endpoints(network, tasks)
    return answer(responses.network(network) | {"Containers": endpoints}) if endpoints else None


async def _refuse_namesake(call: Call, name: str, *, is_local: bool) -> None:
    """Raise AlreadyExists if a network of the other scope has this name, because a name must select one network.

    Each scope checks its own names, and a worker also those of the swarm's networks that its containers are on.
    """
    try:
        others = await (local_containers.swarm_networks(call) if is_local else local_containers.bridges(call))
    except grpc.aio.AioRpcError as error:
        # Neither scope depends on the other: the managers create a network while this node's worker restarts.
        if error.code() == grpc.StatusCode.UNAVAILABLE:
            return
        raise
    if any(network.spec.annotations.name == name for network in others):
        raise AlreadyExists(f"network with name {name} already exists")


async def _create_local(call: Call, spec: NetworkSpec) -> Network:
    await _refuse_namesake(call, spec.annotations.name, is_local=True)
    return (await call.backend.containers.CreateBridge(CreateBridgeRequest(spec=spec))).network


def _clean_overlay(spec: NetworkSpec) -> list[Finding]:
    # Docker's client prints no warning of this request, so a mistyped `encrypted` is left for the managers to refuse.
    return [] if mistyped_encryption(spec.driver.options) else clean_overlay(spec)


async def create(call: Call) -> web.StreamResponse:
    """Create a network. Scope: local for bridge (the default), swarm for overlay, either for macvlan and ipvlan."""
    given = await call.body()
    spec = requests.network_spec(given)
    name = spec.annotations.name
    if name in PREDEFINED:
        raise HttpFailure(403, f"operation is not permitted on predefined {name} network")
    warnings = _clean_overlay(spec) if spec.driver.name == "overlay" else []
    match given.text("Driver") or BRIDGE:
        case "bridge":
            refuse_of_bridge(given)
            spec.driver.name = BRIDGE
            made = await _create_local(call, spec)
        case "macvlan" | "ipvlan" if given.text("Scope") != "swarm":
            made = await _create_local(call, spec)
        case "overlay" | "macvlan" | "ipvlan":
            await _refuse_namesake(call, name, is_local=False)
            await stack_deploys.check_not_handed_back(call, spec.annotations)
            made = (await call.backend.control.CreateNetwork(CreateNetworkRequest(spec=spec))).network
        case driver:
            raise Unsupported(
                f"network driver {driver!r} is not supported: only bridge, overlay, macvlan and ipvlan are"
            )
    return answer({"Id": made.id, "Warning": "; ".join(warnings)}, 201)


async def remove(call: Call) -> web.StreamResponse:
    """Remove an unused local or swarm network."""
    local = await local_containers.bridge(call, call.name())
    if local is None:
        if not is_manager(await call.backend.local.Info(InfoRequest())):
            raise NotFound(f"network {call.name()} not found")
        return await _remove_from_swarm(call)
    name = local.spec.annotations.name
    if local.id in PREDEFINED:
        raise HttpFailure(403, f"{name} is a pre-defined network and cannot be removed")
    try:
        await call.backend.containers.RemoveBridge(RemoveBridgeRequest(id=local.id))
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.FAILED_PRECONDITION:
            raise HttpFailure(403, error.details() or "") from None
        raise
    return nothing(204)


async def _remove_from_swarm(call: Call) -> web.StreamResponse:
    """Remove a swarm network.

    `docker stack rm` removes the networks right after their services. This function therefore waits for tasks that are
    still stopping, but fails at once if a service uses the network.
    """
    request = RemoveNetworkRequest(network_id=call.name())
    deadline = time.monotonic() + _TIMEOUT
    unused = False
    while True:
        try:
            await call.backend.control.RemoveNetwork(request)
            return nothing(204)
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.FAILED_PRECONDITION or time.monotonic() > deadline:
                raise
            found = await call.backend.control.GetNetwork(GetNetworkRequest(network_id=call.name()))
            if await _has_users(call, found.network) or unused:
                raise
            # The tasks may have ended since the refusal: try once more.
            tasks = (await call.backend.control.ListTasks(ListTasksRequest())).tasks
            unused = not any(_is_on(task, found.network) for task in tasks)
        await asyncio.sleep(_PAUSE)


async def _has_users(call: Call, network: Network) -> bool:
    """Whether any service uses the network. Services that publish ingress ports use the ingress network."""
    if not network.spec.ingress:
        return network.id in await _used(call)
    services = (await call.backend.control.ListServices(ListServicesRequest())).services
    ports = (port for service in services for port in service.spec.endpoint.ports)
    return any(port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS for port in ports)


def _is_on(task: Task, network: Network) -> bool:
    return any(each.network_id == network.id for each in task.networks) and not is_terminal(task)


async def prune(call: Call) -> web.StreamResponse:
    """Remove all unused networks."""
    wanted = call.filters(selection.NETWORKS_PRUNE)
    deleted, refusal = [], None
    of_swarm, is_current = await _of_swarm(call)
    used = {*PREDEFINED, *await _used_anywhere(call, is_current)}
    existing = [AnyNetwork(each, each.id in used) for each in (*await local_containers.bridges(call), *of_swarm)]
    for one in select(selection.NETWORKS_PRUNE, wanted, existing, AnyNetwork(Network())):
        network = one.network
        if one.is_used or network.spec.ingress:
            continue
        try:
            if responses.network_scope(network) == "local":
                await call.backend.containers.RemoveBridge(RemoveBridgeRequest(id=network.id))
            else:
                await call.backend.control.RemoveNetwork(RemoveNetworkRequest(network_id=network.id))
            deleted.append(network.spec.annotations.name)
        except grpc.aio.AioRpcError as error:
            if error.code() == grpc.StatusCode.PERMISSION_DENIED:
                # Continue, so that another stack's network does not prevent removing the user's own networks.
                refusal = error
            elif error.code() not in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND):
                raise
    if refusal is not None and not deleted:
        raise refusal
    return answer({"NetworksDeleted": deleted or None})


ROUTES: list[Route] = [
    ("GET", "/networks", ls),
    ("POST", "/networks/create", create),
    ("POST", "/networks/prune", prune),
    ("GET", "/networks/{id}", inspect),
    ("DELETE", "/networks/{id}", remove),
]
