"""Creates, changes and removes services.

The findings of a change go to `warn`, or else to that of the session.
"""

import copy
from collections.abc import Awaitable, Callable, Iterable

from flota.client import lookup
from flota.client.errors import ClientError, InvalidInput
from flota.client.retry import retry_on_conflict
from flota.specs.messages.diagnostics import offer
lazy from flota.client.findings import findings_of, report
lazy from flota.client.images.image_pins import pin
lazy from flota.client.session import Session
lazy from flota.specs.findings import Finding
lazy from flota.specs.messages.command_lines import shell_words
lazy from flota.specs.rollout import updates
lazy from flota.specs.services.replicas import replicas_of, scale_refusal
lazy from flota.specs.services.schedules import schedule_of
lazy from flota.v1.control_pb2 import (
    CheckChangesRequest,
    CreateServiceRequest,
    GetServiceHistoryRequest,
    ListNetworksRequest,
    RemoveServiceRequest,
    UpdateServiceRequest,
    UpdateServiceResponse,
)
lazy from flota.v1.objects_pb2 import Service, ServiceRevision
lazy from flota.v1.specs_pb2 import ServiceSpec


async def create(session: Session, spec: ServiceSpec) -> Service:
    """Create a service, pinning the image in `spec` to a digest. A failure to pin is a session warning."""
    with session.typed_errors():
        for warning in await pin(session, spec):
            session.warn(warning)
        response = await session.control.CreateService(CreateServiceRequest(spec=spec))
    report(response, session.warn)
    return response.service


async def change(
    session: Session,
    wanted: str,
    apply: Callable[[ServiceSpec], bool | None],
    warn: Callable[[str], None] | None = None,
) -> Service:
    """Let `apply` edit a service's spec, and store it unless `apply` returns False. Returns the service.

    After a concurrent change, `apply` is called again with the new spec. A new image is pinned, as by `create`.
    """

    async def once() -> Service:
        service = await lookup.service(session, wanted)
        stored = copy.deepcopy(service.spec)
        if apply(service.spec) is False:
            return service
        if service.spec.task.container.image != stored.task.container.image:
            await _pin_new_image(session, service.spec, stored, warn or session.warn)
        request = UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=service.spec)
        response = await session.control.UpdateService(request)
        report(response, warn or session.warn)
        return response.service

    with session.typed_errors():
        return await retry_on_conflict(once)


async def _pin_new_image(session: Session, spec: ServiceSpec, stored: ServiceSpec, warn: Callable[[str], None]) -> None:
    chosen = list(spec.task.placement.platforms)
    for warning in await pin(session, spec, stored):
        warn(warning)
    if chosen != list(stored.task.placement.platforms):
        # The caller's platforms take precedence over those of the image.
        del spec.task.placement.platforms[:]
        spec.task.placement.platforms.extend(chosen)


async def send_update(
    session: Session, read: Service, request: UpdateServiceRequest, warn: Callable[[str], None] | None = None
) -> UpdateServiceResponse:
    """Send an update of the service `read`. It fails if the fields in `_preconditions` have changed since the read."""
    response: UpdateServiceResponse = await _send(session, read, request, session.control.UpdateService)
    report(response, warn or session.warn)
    return response


async def set_spec(
    session: Session, read: Service, spec: ServiceSpec, warn: Callable[[str], None] | None = None
) -> Service:
    """Like `send_update`, but an unchanged spec does not resume a paused update. Returns the service."""
    request = UpdateServiceRequest(spec=spec)
    if spec != read.spec or not updates.is_paused(read):
        return (await send_update(session, read, request, warn)).service
    # Nothing is written, but still check the update: the caller may lack permission, or `read` may be stale.
    await check_update(session, read, request)
    return read


async def check_update(
    session: Session, read: Service, request: UpdateServiceRequest, *, is_attempt: bool = True
) -> list[Finding]:
    """Return the findings of `send_update`, or raise its error, and change nothing.

    The audit log has the refusal of an attempt, but not that of a preview.
    """

    async def check(update: UpdateServiceRequest) -> list[Finding]:
        change = CheckChangesRequest.Change(update_service=update)
        return findings_of(
            await session.control.CheckChanges(CheckChangesRequest(changes=[change], is_attempt=is_attempt))
        )

    return await _send(session, read, request, check)


async def _send[T](
    session: Session, read: Service, request: UpdateServiceRequest, send: Callable[[UpdateServiceRequest], Awaitable[T]]
) -> T:
    """Set the request's service and version, and send it. Retry a conflict while the preconditions hold.

    The version also rises when the managers record progress, which is no reason to refuse a user's change.
    """

    async def preconditions_hold() -> bool:
        current = await lookup.service(session, read.id)
        request.version.CopyFrom(current.meta.version)
        return _preconditions(current, request) == _preconditions(read, request)

    request.service_id = read.id
    request.version.CopyFrom(read.meta.version)
    return await retry_on_conflict(lambda: send(request), preconditions_hold)


def _preconditions(service: Service, request: UpdateServiceRequest) -> tuple[object, ...]:
    """Return the parts of a service that determine the request's effect."""
    # The pause and replica count matter too: an update can resume a paused rollout, or make the autoscaler's current
    # replica count permanent.
    common = service.spec, service.previous_spec, updates.is_paused(service), replicas_of(service)
    if not request.rollback:
        return common
    # An abort must not undo a version that has been promoted or completed meanwhile.
    return *common, service.gate.stage, service.gate.attempt, updates.is_unfinished(service)


async def remove(session: Session, wanted: str, warn: Callable[[str], None] | None = None) -> None:
    """Remove a service; its tasks stop afterwards."""
    with session.typed_errors():
        service = await lookup.service(session, wanted)
        report(await session.control.RemoveService(RemoveServiceRequest(service_id=service.id)), warn or session.warn)


async def check_removal(session: Session, services: Iterable[Service]) -> list[Finding]:
    """Return the findings of the removal of these services, or raise its error, and change nothing."""
    removals = (RemoveServiceRequest(service_id=service.id) for service in services)
    request = CheckChangesRequest(changes=[CheckChangesRequest.Change(remove_service=one) for one in removals])
    request.is_attempt = True
    return findings_of(await session.control.CheckChanges(request))


async def revisions_of(session: Session, wanted: str) -> tuple[Service, list[ServiceRevision], dict[str, str]]:
    """The service, its revisions, and names of networks by id."""
    service = await lookup.service(session, wanted)
    history = (await session.control.GetServiceHistory(GetServiceHistoryRequest(service_id=service.id))).history
    networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
    return service, list(history.revisions), {each.id: each.spec.annotations.name for each in networks}


def scaled(service: Service, replicas: int, warn: Callable[[str], None]) -> ServiceSpec:
    """Return the service's spec with this number of replicas. Raises InvalidInput."""
    if service.spec.autoscale.max_replicas:
        # The managers would accept a count that equals the spec's or the current one, and treat it as no change.
        raise InvalidInput(scale_refusal(service))
    spec, name = copy.deepcopy(service.spec), service.spec.annotations.name
    set_replicas(spec, replicas)
    if not replicas and schedule_of(service) is not None and not spec.stopped:
        stop = f"flota service stop {shell_words(name)}"
        warn(f"scaling does not stop the scheduled runs of {name}; to suspend them: {stop}")
    return spec


def set_replicas(spec: ServiceSpec, replicas: int) -> None:
    """Scale a spec. Raises InvalidInput when its mode has no replicas."""
    if replicas < 0:
        raise InvalidInput(f"invalid number of replicas {replicas}: it cannot be negative")
    mode = spec.WhichOneof("mode") or "replicated"
    if mode == "replicated":
        spec.replicated.replicas = replicas
    elif mode == "replicated_job":
        spec.replicated_job.total_completions = replicas
    else:
        raise InvalidInput(
            f"scale can only be used with replicated or replicated-job mode, not {mode.replace('_', '-')}"
        )


def restart_tasks(spec: ServiceSpec) -> bool:
    """Replace all tasks. Raises ClientError when there are none to replace."""
    if spec.stopped:
        raise ClientError(
            f"service {spec.annotations.name} is stopped: "
            + offer(f"flota service start {shell_words(spec.annotations.name)}", "run flota service start")
        )
    spec.task.force_update += 1
    return True


def stop_tasks(spec: ServiceSpec) -> bool:
    """Stop all tasks; False when the service is already stopped."""
    was, spec.stopped = spec.stopped, True
    return not was


def start_tasks(spec: ServiceSpec) -> bool:
    """Start the tasks of a stopped service; False when it is not stopped."""
    was, spec.stopped = spec.stopped, False
    return was
