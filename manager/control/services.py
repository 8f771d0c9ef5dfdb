"""Services: create, update, roll back, remove, list, and how many of their tasks run."""

import asyncio
from typing import Any

from flota.manager.access.permissions import may_change, stack_of
from flota.manager.access.redaction import shown_service
from flota.manager.control.base import ControlBase, spec_of
from flota.manager.operations import Operation, runs, services
from flota.manager.operations.address_capacity import too_small
from flota.manager.operations.git_sync import note_service_rollback
from flota.manager.operations.lookup import candidates, find, matching
from flota.manager.operations.registry_logins import stored_login
from flota.manager.operations.revisions import rollback_warnings
from flota.manager.operations.routes import on_proxy_ports, resolution_warnings, route_warnings
from flota.manager.operations.statuses import status_of
from flota.manager.scheduler.demand import BINPACK, fills_nodes
from flota.manager.store import Transaction
from flota.manager.volumes.forecast import empty_copies, other_volumes
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition
from flota.specs.constraints import node_fits
from flota.specs.networks.policy import policy_warnings
from flota.specs.rules.task import OVER_NODES, unknown_keys
from flota.specs.schedules import schedule_warnings
from flota.specs.services.replicas import replicas_of, scale_refusal
from flota.specs.services.secret_variables import unexpanded_reference
from flota.specs.services.task_images import platform_warnings
from flota.v1.control_pb2 import (
    CreateServiceRequest,
    CreateServiceResponse,
    GetServiceRequest,
    GetServiceResponse,
    ListServicesRequest,
    ListServicesResponse,
    ListServiceStatusesRequest,
    ListServiceStatusesResponse,
    PauseUpdateRequest,
    PauseUpdateResponse,
    PromoteUpdateRequest,
    PromoteUpdateResponse,
    RemoveServiceRequest,
    RemoveServiceResponse,
    ResumeUpdateRequest,
    ResumeUpdateResponse,
    RunServiceRequest,
    RunServiceResponse,
    UpdateServiceRequest,
    UpdateServiceResponse,
)
from flota.v1.local_pb2 import ResolveImageRequest, ResolveImageResponse
from flota.v1.objects_pb2 import Node, Service
from flota.v1.specs_pb2 import ServiceSpec

# Tasks to count before yielding to the event loop: a few milliseconds of work.
_TASKS_AT_ONCE = 500


class Services(ControlBase):
    """The calls about services."""

    async def GetService(self, request: GetServiceRequest, context: Any) -> GetServiceResponse:
        """One service by id or name."""
        store = await self._fresh()
        return GetServiceResponse(service=shown_service(find(store.services, "service", request.service_id)))

    async def ListServices(self, request: ListServicesRequest, context: Any) -> ListServicesResponse:
        """All services that fulfil the filters."""
        store = await self._fresh()
        return ListServicesResponse(
            services=map(shown_service, matching(candidates(store.services, request.filters), request.filters))
        )

    async def CreateService(self, request: CreateServiceRequest, context: Any) -> CreateServiceResponse:
        """Create a service, generating a name if it has none.

        Raises InvalidArgument, NotFound (a reference), AlreadyExists (the name, a port), Unsupported.
        """
        spec, id = spec_of("service", request), self._id_for(request)
        made = await self._operate(lambda tx, op: services.create_service(tx, op, spec, id, request.as_given))
        created = self._store.services.get(id) or made
        return CreateServiceResponse(service=shown_service(created), warnings=self._all_warnings(created))

    async def UpdateService(self, request: UpdateServiceRequest, context: Any) -> UpdateServiceResponse:
        """Update a service's spec, or roll it back.

        Raises OutOfSequence, NotFound, InvalidArgument, Unsupported (a changed name or mode), AlreadyExists (a port),
        FailedPrecondition.
        """
        before = self._store.services.get(request.service_id)
        changed = await self._operate(lambda tx, op: update_as_requested(tx, op, request))
        after = self._store.services.get(changed.id)
        if after is None:
            raise FailedPrecondition(f"service {request.service_id} was removed in the meantime")
        warnings = self._all_warnings(after)
        if before is not None:
            found = empty_copies(after.spec, before.spec, {}, self._store, self._operations.measure_volumes)
            warnings += [text async for text in found]
            warnings += other_volumes(after.spec, before, self._store)
        if request.rollback == UpdateServiceRequest.ROLLBACK_PREVIOUS and not request.rollback_to:
            warnings += rollback_warnings(self._store, changed)
        return UpdateServiceResponse(service=shown_service(after), warnings=warnings)

    async def PauseUpdate(self, request: PauseUpdateRequest, context: Any) -> PauseUpdateResponse:
        """Pause a service's update. Raises NotFound, FailedPrecondition (no update in progress)."""
        changed = await self._operate(lambda tx, op: services.pause_update(tx, op, request.service_id))
        return PauseUpdateResponse(service=shown_service(self._store.services.get(changed.id) or changed))

    async def ResumeUpdate(self, request: ResumeUpdateRequest, context: Any) -> ResumeUpdateResponse:
        """Resume a service's paused update. Raises NotFound, FailedPrecondition (no paused update)."""
        changed = await self._operate(lambda tx, op: services.resume_update(tx, op, request.service_id))
        return ResumeUpdateResponse(service=shown_service(changed))

    async def RunService(self, request: RunServiceRequest, context: Any) -> RunServiceResponse:
        """Start a run of a scheduled job now. Raises NotFound, PermissionDenied, FailedPrecondition."""
        changed = await self._operate(lambda tx, op: runs.run_now(tx, op, request.service_id))
        return RunServiceResponse(service=shown_service(changed))

    async def PromoteUpdate(self, request: PromoteUpdateRequest, context: Any) -> PromoteUpdateResponse:
        """Accept a service's canary. Raises NotFound, FailedPrecondition (there is none)."""
        changed = await self._operate(
            lambda tx, op: services.promote_update(tx, op, request.service_id, request.one_step)
        )
        return PromoteUpdateResponse(service=shown_service(changed))

    async def ResolveImage(self, request: ResolveImageRequest, context: Any) -> ResolveImageResponse:
        """The digest of a tag, for clients on other machines. Raises InvalidArgument, and the registry's errors."""
        store = await self._fresh()
        service, of_service = store.services.by_name(request.service), ""
        if service is not None and may_change(current_caller(), stack_of(service.spec.annotations)):
            of_service = stored_login(request.reference, service.spec)
        return await self._operations.resolve_image(request.reference, request.registry_auth, of_service)

    async def RemoveService(self, request: RemoveServiceRequest, context: Any) -> RemoveServiceResponse:
        """Remove a service. The orchestrators then stop and delete its tasks."""
        await self._operate(lambda tx, op: services.remove_service(tx, op, request.service_id))
        return RemoveServiceResponse()

    async def ListServiceStatuses(
        self, request: ListServiceStatusesRequest, context: Any
    ) -> ListServiceStatusesResponse:
        """Return the desired and actual task counts of the given services, or of all. Unknown ids are skipped."""
        store = await self._fresh()
        asked = [store.services.get(id) for id in request.service_ids] if request.service_ids else list(store.services)
        answer = ListServiceStatusesResponse()
        checked_at = 0
        for service in filter(None, asked):
            tasks = store.tasks.by("service", service.id)
            answer.statuses.append(status_of(service, tasks, store.nodes.get, self._clock.now()))
            checked_at += len(tasks)
            if checked_at > _TASKS_AT_ONCE:
                # Yield, because this event loop also sends heartbeats.
                await asyncio.sleep(0)
                checked_at = 0
        return answer

    def warnings(self, service: Service) -> list[str]:
        """Warnings for the user about a service that is stored."""
        return [
            *_warnings(service.spec),
            *schedule_warnings(service),
            *too_small(self._store, service),
            *platform_warnings(service.spec, self._store.nodes),
            *route_warnings(self._proxy_nodes(), on_proxy_ports(self._store), service.spec),
        ]

    def _all_warnings(self, service: Service) -> list[str]:
        """Return `warnings` plus route and policy warnings.

        A stack gets route warnings only after all its services exist, because routes may name them.
        """
        store = self._store
        resolution = (line for _, line in resolution_warnings(store, [service]))
        return [*self.warnings(service), *resolution, *policy_warnings(service.spec, store.services, store.nodes)]

    def _proxy_nodes(self) -> list[Node]:
        """Return the nodes that should run the reverse proxy."""
        cluster = self._store.cluster
        constraints = cluster.spec.front_door_constraints if cluster is not None else ()
        return [node for node in self._store.nodes if node_fits(constraints, node)]


def update_as_requested(tx: Transaction, op: Operation, request: UpdateServiceRequest) -> Service:
    """Carry out an UpdateService request, which is either an update or a rollback."""
    if request.rollback == UpdateServiceRequest.ROLLBACK_PREVIOUS:
        before = find(tx.services, "service", request.service_id)
        service = services.roll_back_service(tx, op, request.service_id, request.rollback_to, request.version)
        note_service_rollback(tx, before.spec, service.spec)
        return service
    spec = spec_of("service", request)
    _keep_replicas(find(tx.services, "service", request.service_id), spec)
    return services.update_service(
        tx, op, request.service_id, spec, request.version, request.as_given, explicit_monitors=request.explicit_monitors
    )


def _keep_replicas(stored: Service, spec: ServiceSpec) -> None:
    """Raise FailedPrecondition if the replica count of an autoscaled service is changed, which would have no effect."""
    old, new = stored.spec.autoscale, spec.autoscale
    if not (old.max_replicas and new.max_replicas):
        return
    if spec.replicated.replicas == replicas_of(stored):
        # Keep the stored replica count, because Docker clients send back the count that they were shown.
        spec.replicated.CopyFrom(stored.spec.replicated)
    elif spec.replicated.replicas != stored.spec.replicated.replicas:
        raise FailedPrecondition(scale_refusal(stored))


def _warnings(spec: ServiceSpec) -> list[str]:
    """Warnings that follow from the spec alone."""
    warnings = [
        f"constraint {expression!r} has a key that no node has: no task will ever be scheduled"
        for expression in unknown_keys(spec.task.placement)
    ]
    warnings += [
        f"placement preference {one.spread.descriptor} is ignored: tasks are dealt evenly over nodes anyway"
        for one in spec.task.placement.preferences
        if one.spread.descriptor in OVER_NODES
    ]
    if spec.task.placement.strategy == BINPACK and not fills_nodes(spec.task):
        warnings.append("strategy binpack: nothing is reserved, so no node is ever full; the tasks are spread")
    if why := unexpanded_reference(spec):
        warnings.append(why)
    return warnings
