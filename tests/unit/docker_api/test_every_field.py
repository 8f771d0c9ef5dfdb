"""flota applies or refuses each field, parameter and filter of the API version that it announces.

The tables here have the exceptions, each with its reason. A test also fails for an exception that no longer holds.
"""

from collections.abc import Callable, Collection, Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from flota.docker_api.api_versions import NEWEST
from flota.docker_api.endpoints.routes import ROUTES
from flota.docker_api.filters import Filters
from flota.docker_api.http import BACKEND, Call
from flota.docker_api.translation import requests
from flota.docker_api.translation.fields import Fields
from flota.docker_api.translation.standalone import plain_container, update_of
from flota.rpc.errors import FlotaError, InvalidArgument
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.types_pb2 import Mount
from tests.unit.docker_api import api_fields as api

HANDLERS = {f"{method} {path.replace(':.+', '')}": handler for method, path, handler in ROUTES}
type Path = tuple[str, ...]


def test_the_lists_are_those_of_the_announced_version() -> None:
    assert api.VERSION == NEWEST


def container(given: Fields) -> PlainContainer:
    lent = {"lender": [Mount(source="data", target="/data")]}
    plain = plain_container("c", given, {"Cmd": ["sh"], "Entrypoint": ["/e"]}, lent=lent)
    # A field that only `inspect` repeats has no effect.
    plain.asked = b""
    return plain


def update(given: Fields) -> object:
    return update_of(container(Fields({})), given)


def below(parent: str, names: str) -> list[str]:
    return [f"{parent}.{name}" for name in names.split()]


BODIES = {
    "container": (container, api.CONTAINER),
    "update": (update, api.UPDATE),
    "service": (requests.service_spec, api.SERVICE),
    "network": (requests.network_spec, api.NETWORK),
    "node": (requests.node_spec, api.NODE),
    "swarm": (requests.cluster_spec, api.SWARM),
    "secret": (requests.secret_spec, api.SECRET),
    "config": (requests.config_spec, api.CONFIG),
}
ALLOCATED = "NetworkID EndpointID Gateway IPAddress IPPrefixLen IPv6Gateway GlobalIPv6Address GlobalIPv6PrefixLen"
FIELDS_WITHOUT_EFFECT = {
    "an endpoint applies it, not the translation": [
        "container.StdinOnce",
        *below("container.HostConfig", "Links Annotations"),
    ],
    "only the client uses it": below("container", "AttachStdin AttachStdout AttachStderr HostConfig.ContainerIDFile"),
    "it concerns builds, Windows or Docker Desktop": [
        *below("container", "OnBuild ArgsEscaped HostConfig.Mounts.Consistency"),
        "service.TaskTemplate.ContainerSpec.Mounts.Consistency",
    ],
    "the server allocates it": below("container.NetworkingConfig.EndpointsConfig.bridge", f"{ALLOCATED} DNSNames"),
    "flota sets no SELinux labels anyway": ["service.TaskTemplate.ContainerSpec.Privileges.SELinuxContext.Disable"],
    "Docker ignores it too": [
        "container.HostConfig.DeviceRequests.Options",
        "secret.Templating.Options",
        "config.Templating.Options",
        *below("update", "Init MemorySwappiness Ulimits.Name Ulimits.Soft Ulimits.Hard"),
        *below("update.Devices", "PathOnHost PathInContainer CgroupPermissions"),
        *below("update.DeviceRequests", "Driver Count DeviceIDs Capabilities Options"),
    ],
}


def samples(value: Any, path: Path) -> Iterator[tuple[Path, Any, Any, dict[str, Any]]]:
    """Yield each innermost field: its path, `value` with only that field, the same without it, and `Only.beside`."""
    if isinstance(value, api.Only):
        yield path, value.value, None, value.beside
    elif isinstance(value, list) and value and isinstance(value[0], dict):
        for inner, having, lacking, beside in samples(value[0], path):
            yield inner, [having], [lacking], beside
    elif isinstance(value, dict) and value and value is not api.MAP:
        others = value.get(api.WITH, {})
        for key in value.keys() - {api.WITH}:
            for inner, having, lacking, beside in samples(value[key], (*path, key)):
                yield inner, others | {key: having}, others | ({} if lacking is None else {key: lacking}), beside
    else:
        yield path, value, None, {}


def is_applied_or_refused(read: Callable[[Fields], object], path: Path, *bodies: Any, beside: dict[str, Any]) -> bool:
    def result(body: dict[str, Any]) -> object:
        host = beside.get("HostConfig", {}) | body.get("HostConfig", {})
        return read(Fields(beside | body | {"HostConfig": host}))

    having, lacking = bodies
    try:
        applied = result(having)
    except FlotaError as error:
        # The refusal names the field, or the object that has it.
        return any(name in str(error) for name in path[-3:])
    return applied != result(lacking)


@pytest.mark.parametrize("kind", BODIES)
def test_each_field_is_applied_or_refused(kind: str) -> None:
    read, fields = BODIES[kind]
    ignored = {
        ".".join(path)
        for path, having, lacking, beside in samples(fields, (kind,))
        if not is_applied_or_refused(read, path[1:], having, lacking, beside=beside)
    }
    assert ignored == {path for paths in FIELDS_WITHOUT_EFFECT.values() for path in paths if path.startswith(kind)}


PARAMETERS_WITHOUT_EFFECT = {
    "Docker ignores it too": {"POST /containers/{id}/start": "detachKeys"},
    "flota always does that": {
        "GET /images/json": "all digests",
        "DELETE /images/{name}": "noprune",
        "POST /images/load": "quiet",
        "POST /build/prune": "all",
        "POST /networks/{id}/disconnect": "Force",
    },
    "builds have no intermediate containers": {"POST /build": "rm forcerm"},
    "Docker answers it only with containerd's image store": {
        "GET /images/json": "manifests identity",
        "GET /images/{name}/json": "manifests",
    },
    "the answer has the API's value for a size that is not computed": {"GET /images/json": "shared-size"},
    "the list is empty": {"GET /plugins": "filters"},
}


def strings_in(value: object, seen: set[int]) -> Iterator[str]:
    """Yield the strings in a function of the server, and in the functions and tables that it uses."""
    if isinstance(value, str):
        yield value
    elif id(value) not in seen:
        seen.add(id(value))
        for inner in parts_of(value):
            yield from strings_in(inner, seen)


def parts_of(value: object) -> list[object]:
    if isinstance(value, tuple | frozenset | dict):
        return list(value)
    if isinstance(value, type) and value.__module__.startswith("flota.docker_api.endpoints"):
        return list(vars(value).values())
    if not (isinstance(value, FunctionType) and value.__module__.startswith("flota.docker_api")):
        return []
    codes = [value.__code__]
    for code in codes:
        codes.extend(constant for constant in code.co_consts if isinstance(constant, CodeType))
    names = {name for code in codes for name in code.co_names}
    used = [value.__globals__.get(name) for name in names]
    owners = [Call, *(each for each in used if isinstance(each, ModuleType))]
    members = [vars(owner).get(name) for owner in owners for name in names]
    return [*used, *members, *(constant for code in codes for constant in code.co_consts)]


@pytest.mark.parametrize("endpoint", api.PARAMETERS)
def test_each_parameter_is_read(endpoint: str) -> None:
    unread = set(api.PARAMETERS[endpoint].split()) - set(strings_in(HANDLERS[endpoint], set()))
    excepted = {name for table in PARAMETERS_WITHOUT_EFFECT.values() for name in table.get(endpoint, "").split()}
    assert unread == excepted


# The build cache is one entry.
REFUSED_FILTERS = {"POST /build/prune": "id parent type description inuse shared private"}


class FiltersAsked(Exception):
    pass


class CallUntilFilters(Call):
    def filters(self, known: Collection[str]) -> Filters:
        raise FiltersAsked(known)


@pytest.mark.parametrize("endpoint", api.FILTERS)
async def test_each_filter_is_applied_or_refused(endpoint: str) -> None:
    app = web.Application()
    app[BACKEND] = None
    with pytest.raises(FiltersAsked) as asked:
        await HANDLERS[endpoint](CallUntilFilters(make_mocked_request(*endpoint.split(), app=app)))
    [known] = asked.value.args
    unknown = set(api.FILTERS[endpoint].split()) - set(known)
    assert unknown == set(REFUSED_FILTERS.get(endpoint, "").split())
    for name in unknown:
        with pytest.raises(InvalidArgument, match=name):
            Filters(f'{{"{name}": ["x"]}}', known)
