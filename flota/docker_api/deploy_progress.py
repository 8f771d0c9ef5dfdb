"""Follows a `docker stack deploy` through the requests on its connection, as no single request tells what it is for.

Docker's client asks for /info. With --prune, it then lists the stack's services and removes those that its file lacks,
ignoring errors. It lists the stack's networks, and writes networks, secrets and configs. At last it lists the services
again, and writes them in a random order. Any error after the removals ends it. Only with --detach=false
does a request follow the last service: the client then inspects them.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

import grpc

from flota.docker_api.failures import HttpFailure, failure_of
from flota.docker_api.http import BACKEND, Call
from flota.rpc.errors import FailedPrecondition
from flota.specs.access.ownership import STACK
from flota.v1.control_pb2 import (
    CheckChangesRequest,
    GetServiceRequest,
    RemoveServiceRequest,
)
from flota.v1.local_pb2 import ResolveImageRequest, ResolveImageResponse
from flota.v1.objects_pb2 import Service


@dataclass
class _Deploy:
    has_listed_networks: bool = False
    # With --prune: the stack's services by id, which its file has unless they are pruned.
    listed: dict[str, Service] = field(default_factory=dict)
    pruned: list[Service] = field(default_factory=list)
    # The new services that wait for a writer which the client had not sent yet.
    waiting: list[Service] = field(default_factory=list)
    # The names of the services that have been removed or written.
    done: list[str] = field(default_factory=list)
    # The listing on which the client bases its updates, by id.
    to_update: dict[str, Service] = field(default_factory=dict)
    # By reference and login. The client resolves an image again for each service that uses it.
    images: dict[tuple[str, str], ResolveImageResponse] = field(default_factory=dict)


# By the task that serves the connection.
_deploys: WeakKeyDictionary[object, _Deploy] = WeakKeyDictionary()


def _of(call: Call) -> _Deploy:
    return _deploys.get(call.request.task) or _Deploy()


def stacks_in(label_filters: Iterable[str]) -> set[str]:
    """Return the stacks that the label filters of a listing name."""
    return {text.removeprefix(f"{STACK}=") for text in label_filters if text.startswith(f"{STACK}=")}


def on_ping(call: Call) -> None:
    """Each command begins with a ping, and a proxy may send several commands over one connection."""
    _deploys.pop(call.request.task, None)


def on_info(call: Call) -> None:
    if call.is_from_docker:
        _deploys[call.request.task] = _Deploy()


def on_service_list(call: Call, services: Iterable[Service]) -> None:
    """Note a listing of a stack's services."""
    deploy, by_id = _of(call), {service.id: service for service in services}
    if deploy.has_listed_networks:
        deploy.to_update, deploy.images = by_id, {}
    else:
        deploy.listed = by_id


async def service_to_update(call: Call) -> Service:
    """Return the request's service. A deploy has just listed it, and the leader refuses an outdated version."""
    listed = _of(call).to_update.pop(call.name(), None)
    if listed is not None and listed.meta.version.index == call.object_version():
        return listed
    return (await call.backend.control.GetService(GetServiceRequest(service_id=call.name()))).service


async def resolve_image(call: Call, request: ResolveImageRequest) -> ResolveImageResponse:
    """Resolve an image, once for all services of a deploy."""
    images = _of(call).images if is_deploying(call) else {}
    if (key := (request.reference, request.registry_auth)) not in images:
        images[key] = await call.backend.agent.ResolveImage(request)
    return images[key]


def holds_removal(call: Call) -> bool:
    """Postpone a removal by --prune, whose refusal the client would ignore. Returns False for other removals."""
    deploy = _of(call)
    if deploy.has_listed_networks or call.name() not in deploy.listed:
        return False
    deploy.pruned.append(deploy.listed.pop(call.name()))
    return True


async def on_network_list(call: Call, stack: str) -> None:
    """Have the leader check all postponed removals, so that a refusal ends the deploy before its first change."""
    deploy = _of(call)
    deploy.has_listed_networks = True
    call.request.app[BACKEND].deployed_services[stack] = {one.spec.annotations.name for one in deploy.listed.values()}
    if deploy.pruned:
        removals = [CheckChangesRequest.Change(remove_service=_removal(service)) for service in deploy.pruned]
        try:
            await call.backend.control.CheckChanges(CheckChangesRequest(changes=removals, is_attempt=True))
        except grpc.aio.AioRpcError as error:
            deploy.pruned.clear()
            failure = failure_of(error)
            raise HttpFailure(failure.status, f"{failure}; nothing of stack {stack} was changed") from None


async def prune(call: Call) -> None:
    """Carry out the postponed removals, if the deploy has come to its services."""
    deploy = _of(call)
    for service in deploy.pruned if deploy.has_listed_networks else ():
        if service.spec.annotations.name not in deploy.done:
            with writing(call, service.spec.annotations.name):
                await call.backend.control.RemoveService(_removal(service))


def on_creation(call: Call, service: Service) -> None:
    if service.undeclared_writers:
        _of(call).waiting.append(service)


async def on_inspection(call: Call) -> None:
    """The whole file is known now. Remove a new service that would wait for ever, and raise FailedPrecondition."""
    deploy, control, refusals = _of(call), call.backend.control, []
    while deploy.waiting:
        service = deploy.waiting.pop()
        try:
            await control.CheckChanges(
                CheckChangesRequest(waiting_service_id=service.id, deployed_services=deploy.done, is_attempt=True)
            )
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.FAILED_PRECONDITION:
                raise
            await control.RemoveService(RemoveServiceRequest(service_id=service.id))
            refusals.append((service.spec.annotations.name, error.details()))
    for _, why in refusals:
        applied = [one for one in deploy.done if one not in dict(refusals)]
        raise FailedPrecondition(f"{why}{_applied(applied)}")


def _applied(names: list[str]) -> str:
    return f"; already applied: {', '.join(names)}" if names else ""


def is_deploying(call: Call) -> bool:
    """Whether the request writes an object of a deploy's file."""
    return _of(call).has_listed_networks


def pruned(call: Call) -> list[Service]:
    """Return the services that this deploy has removed."""
    return _of(call).pruned


def _removal(service: Service) -> RemoveServiceRequest:
    return RemoveServiceRequest(service_id=service.id, prunes=True)


@contextmanager
def writing(call: Call, name: str) -> Iterator[None]:
    """Surround the write of a service, so that its refusal names the services that the deploy has applied before."""
    deploy = _of(call)
    try:
        yield
    except grpc.aio.AioRpcError as error:
        if not (deploy.has_listed_networks and deploy.done):
            raise
        failure = failure_of(error)
        raise HttpFailure(failure.status, f"{failure}{_applied(deploy.done)}") from None
    deploy.done.append(name)
