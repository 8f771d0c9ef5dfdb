"""/services"""

import asyncio
from collections.abc import Iterable

from aiohttp import web

from flota.docker_api import deploy_progress, rotations, stack_deploys
from flota.docker_api.http import Call, Route, answer, nothing
from flota.docker_api.translation import original_spec, requests
from flota.rpc.errors import InvalidArgument
from flota.specs.docker_api import responses
from flota.specs.docker_api.docker_json import keep_allow_lists, keep_ours
from flota.specs.docker_api.filters import select
from flota.specs.docker_api.swarm_filters import SERVICES
from flota.specs.images.registry_logins import login_of_header
from flota.specs.networks.network_options import DEFAULT_NETWORK, HOST, NONE
from flota.specs.services.ineffective import clean_service
from flota.specs.syntax import traefik
from flota.v1.control_pb2 import (
    CreateServiceRequest,
    GetServiceRequest,
    ListNetworksRequest,
    ListServicesRequest,
    ListServicesResponse,
    ListServiceStatusesRequest,
    RemoveServiceRequest,
    UpdateServiceRequest,
)
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import NetworkAttachmentConfig, Version


async def ls(call: Call) -> web.StreamResponse:
    """List the services that match the filters. With status=true, include their task counts."""
    wanted = call.filters(SERVICES)
    control = call.backend.control
    statuses = {}
    await deploy_progress.prune(call)
    answered: ListServicesResponse
    if call.flag("status"):
        answered, counted = await asyncio.gather(
            control.ListServices(ListServicesRequest()), control.ListServiceStatuses(ListServiceStatusesRequest())
        )
        statuses = {each.service_id: each for each in counted.statuses}
    else:
        answered = await control.ListServices(ListServicesRequest())
    selected = list(select(SERVICES, wanted, answered.services, Service()))
    found, network = [], await _hidden_network(call, selected)
    if deploy_progress.stacks_in(wanted.get("label")):
        deploy_progress.on_service_list(call, selected)
    for service in selected:
        shape = _shown(service, network, defaults=False)
        if service.id in statuses:
            shape["ServiceStatus"] = responses.service_status(statuses[service.id])
            if service.spec.HasField("replicated_job"):
                # As in Docker, report this count even after the job's tasks have completed.
                shape["ServiceStatus"]["DesiredTasks"] = service.spec.replicated_job.max_concurrent
        found.append(shape)
    return answer(found)


async def inspect(call: Call) -> web.StreamResponse:
    """One service by id or name."""
    await deploy_progress.on_inspection(call)
    request = GetServiceRequest(service_id=call.name())
    found = await call.backend.control.GetService(request)
    network = await _hidden_network(call, [found.service])
    return answer(_shown(found.service, network, defaults=call.flag("insertDefaults")))


async def _hidden_network(call: Call, services: Iterable[Service]) -> str:
    """Return the default network's id if it may have been added implicitly to any of the `services`, or else ""."""
    is_needed = any(original_spec.may_hide_network(service.as_given) for service in services)
    return await _default_network(call) if is_needed else ""


async def _default_network(call: Call) -> str:
    networks = (await call.backend.control.ListNetworks(ListNetworksRequest())).networks
    return next((one.id for one in networks if one.spec.annotations.name == DEFAULT_NETWORK), "")


async def _stay_on_default_network(call: Call, asked: ServiceSpec, stored: Service) -> list[str]:
    """Keep the default network when `docker service update --network-add` adds a first network. Returns warnings.

    That command appends to the inspected list of networks, which hides an implicitly added default network. Other
    clients send the complete list that they want. The networks `host` and `none` exclude all others.
    """
    if not asked.task.networks or not call.is_from_docker:
        return []
    # Most services would show their first network even if it were the default, which saves listing the networks.
    first = next((one.target for one in stored.spec.task.networks), "")
    if "Networks" in _shown(stored, first, defaults=False)["Spec"]["TaskTemplate"]:
        return []
    default = await _default_network(call) if stored.as_given else ""
    if (
        not default
        or first not in ("", default)
        or any(one.target in (default, DEFAULT_NETWORK, HOST, NONE) for one in asked.task.networks)
    ):
        return []
    asked.task.networks.insert(0, NetworkAttachmentConfig(target=default))
    return [f"the service stays on the network {DEFAULT_NETWORK}; --network-rm {DEFAULT_NETWORK} removes it from there"]


def _shown(service: Service, default_network: str, *, defaults: bool) -> original_spec.Json:
    shape = responses.service(service)
    for key in shape.keys() & {"Spec", "PreviousSpec"}:
        original_spec.restore(shape[key], service.as_given, defaults=defaults, default_network=default_network)
    return shape


async def create(call: Call) -> web.StreamResponse:
    given = await call.body()
    spec = requests.service_spec(given)
    warnings: list[str] = [*clean_service(spec)]
    warnings += [] if given.has("Routes") else await _follow_labels(call, spec, ServiceSpec())
    warnings += await rotations.resolve_external(call, spec, ServiceSpec())
    warnings += _take_login(call, spec)
    as_given = original_spec.remember(given, stack_deploys.last_deploy(call, given, spec, None))
    warnings += await stack_deploys.keep_unnamed(call, given, spec, None)
    with deploy_progress.writing(call, spec.annotations.name):
        made = await stack_deploys.create(call, given, CreateServiceRequest(spec=spec, as_given=as_given))
    deploy_progress.on_creation(call, made.service)
    warnings += call.backend.image_warnings.take(spec.task.container.image)
    return answer({"ID": made.service.id, "Warnings": [*warnings, *made.warnings] or None}, 201)


async def update(call: Call) -> web.StreamResponse:
    """Replace the spec, or roll back to the previous one. Registry credentials stay unless the request has new ones."""
    rollback = call.query("rollback")
    if rollback not in ("", "none", "previous"):
        raise InvalidArgument.of("rollback", rollback, "previous or none is needed")
    request = UpdateServiceRequest(service_id=call.name(), version=Version(index=call.object_version()))
    warnings: list[str] = []
    if rollback == "previous":
        request.rollback = UpdateServiceRequest.ROLLBACK_PREVIOUS
    else:
        request.prefers_previous_login = _prefers_previous_login(call)
        given = await call.body()
        request.spec.CopyFrom(requests.service_spec(given))
        warnings += clean_service(request.spec)
        stored = await deploy_progress.service_to_update(call)
        keep_ours(given, request.spec, stored.spec)
        keep_allow_lists(request.spec.endpoint.ports, stored.spec.endpoint.ports)
        container = given.part("TaskTemplate").part("ContainerSpec")
        requests.set_apparmor(container, request.spec.task.container)
        requests.replace_network_check(container, request.spec.task.container)
        if call.version < (1, 44) and not container.part("Privileges").has("NoNewPrivileges"):
            # Clients older than API 1.44 do not know NoNewPrivileges, and would otherwise clear it.
            request.spec.task.container.no_new_privileges = stored.spec.task.container.no_new_privileges
        last_deploy = stack_deploys.last_deploy(call, given, request.spec, stored)
        request.as_given = original_spec.remember(given, last_deploy)
        warnings += await stack_deploys.keep_unnamed(call, given, request.spec, stored)
        if not given.has("Routes") or any(route.HasField("router") for route in request.spec.routes):
            warnings += await _follow_labels(call, request.spec, stored.spec)
        warnings += await _stay_on_default_network(call, request.spec, stored)
        warnings += await rotations.resolve_external(call, request.spec, stored.spec)
        warnings += _take_login(call, request.spec)
        request.deployed_services[:] = stack_deploys.note_deployed(call, request.spec)
    with deploy_progress.writing(call, request.spec.annotations.name):
        if not request.rollback:
            await stack_deploys.check_volumes(call, given, request, stored.spec)
        done = await call.backend.control.UpdateService(request)
    warnings += call.backend.image_warnings.take(request.spec.task.container.image)
    return answer({"Warnings": [*warnings, *done.warnings] or None})


def _prefers_previous_login(call: Call) -> bool:
    """Read registryAuthFrom. Like Docker, check it only in a request without a login."""
    source = call.query("registryAuthFrom")
    if source not in ("", "spec", "previous-spec") and not call.registry_auth():
        raise InvalidArgument.of("registryAuthFrom", source, "spec or previous-spec is needed")
    return source == "previous-spec"


def _take_login(call: Call, spec: ServiceSpec) -> list[str]:
    """Put the request's login into the spec. A malformed one must not replace the stored login. Returns warnings."""
    registry_auth = call.registry_auth()
    try:
        login_of_header(registry_auth)
    except ValueError as error:
        return [f"X-Registry-Auth is ignored: {error}"]
    spec.task.container.registry_auth = registry_auth
    return []


async def _follow_labels(call: Call, asked: ServiceSpec, stored: ServiceSpec) -> list[str]:
    """Derive the routes of `asked` from its Traefik labels, if the labels have changed. Returns warnings."""
    if traefik.traefik_labels(asked) == traefik.traefik_labels(stored):
        return []
    services = (await call.backend.control.ListServices(ListServicesRequest())).services
    return traefik.follow_labels(asked, stored, traefik.proxy_among(asked, (one.spec for one in services)))


async def remove(call: Call) -> web.StreamResponse:
    if not deploy_progress.holds_removal(call):
        await call.backend.control.RemoveService(RemoveServiceRequest(service_id=call.name()))
    return nothing()


ROUTES: list[Route] = [
    ("GET", "/services", ls),
    ("POST", "/services/create", create),
    ("GET", "/services/{id}", inspect),
    ("DELETE", "/services/{id}", remove),
    ("POST", "/services/{id}/update", update),
]
