"""Services: create, update, roll back, remove, list, and how many of their tasks run."""

import asyncio
import copy
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from flota.manager.access.permissions import may_change, stack_of
from flota.manager.control.base import ControlBase, spec_of
from flota.manager.control.hand_backs import check_not_handed_back
from flota.manager.control.label_filters import matching_as_shown
from flota.manager.findings.data import ended_files
from flota.manager.findings.services import of_changes
from flota.manager.operations import Operation
from flota.manager.operations.admission.admission import Stage, admit, admit_in_steps
from flota.manager.operations.admission.change import Change, changes_in
from flota.manager.operations.admission.image_volumes import keep_digest, keep_one_replica
from flota.manager.operations.admission.proposal import Intent, Origin, Proposal
from flota.manager.operations.images.registry_logins import ignored_login, previous_login, stored_login
from flota.manager.operations.lookup import candidates, find
from flota.manager.operations.services import runs, services, update_controls
from flota.manager.operations.services.revisions import revision_of, rollback_warnings
from flota.manager.operations.services.statuses import status_of
from flota.manager.operations.swarm.git_sync import note_service_rollback
from flota.manager.problems.rules.jobs import failed_dependency
from flota.manager.store import Transaction
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition, FlotaError, NotFound
from flota.specs.findings import Finding, Severity, at_least, by_severity, to_message
from flota.specs.images.registry_logins import without_empty_login
from flota.specs.services.replicas import replicas_of
from flota.specs.volumes.claims import Kind, claims_of
from flota.stacks.last_deploys import DockerDeploy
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
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec

# Tasks to count before yielding to the event loop: a few milliseconds of work.
_TASKS_AT_ONCE = 500


class Services(ControlBase):
    """The calls about services."""

    async def GetService(self, request: GetServiceRequest, context: Any) -> GetServiceResponse:
        """One service by id or name."""
        store = await self._fresh()
        return GetServiceResponse(service=find(store.services, "service", request.service_id))

    async def ListServices(self, request: ListServicesRequest, context: Any) -> ListServicesResponse:
        """All services that fulfil the filters."""
        store = await self._fresh()
        return ListServicesResponse(
            services=matching_as_shown(candidates(store.services, request.filters), request.filters)
        )

    async def CreateService(self, request: CreateServiceRequest, context: Any) -> CreateServiceResponse:
        """Create a service, generating a name if it has none.

        Raises InvalidArgument, NotFound (a reference), AlreadyExists (the name, a port), Unsupported.
        """
        spec, id = spec_of("service", request), self._id_for(request)
        await check_not_handed_back(self._operations, stack_of(spec.annotations))

        def create(tx: Transaction, op: Operation) -> Service:
            service = create_as_requested(tx, op, request, spec, id)
            admit(Stage.RESULT, Proposal(tx, op, Origin(intent_of(tx, request)), changes_in(tx)))
            return service

        await self._ask_nodes(request, create)
        made = await self._operate(create)
        created = self._store.services.get(id) or made
        findings = await self._findings(Change(None, created))
        return CreateServiceResponse(
            service=created, warnings=at_least(Severity.WARNING, findings), findings=to_message(findings)
        )

    async def UpdateService(self, request: UpdateServiceRequest, context: Any) -> UpdateServiceResponse:
        """Update a service's spec, or roll it back.

        Raises OutOfSequence, NotFound, InvalidArgument, Unsupported (a changed name or mode), AlreadyExists (a port),
        FailedPrecondition.
        """

        def update(tx: Transaction, op: Operation) -> tuple[Service, Service]:
            origin = Origin(intent_of(tx, request))
            changed = update_as_requested(tx, op, request)
            admit(Stage.RESULT, Proposal(tx, op, origin, changes_in(tx)))
            return next((change.before for change in changes_in(tx) if change.before), changed), changed

        await self._ask_nodes(request, update)
        before, changed = await self._operate(update)
        after = self._store.services.get(changed.id)
        if after is None:
            raise FailedPrecondition(f"service {request.service_id} was removed in the meantime")
        findings = await self._findings(Change(before, changed), request)
        return UpdateServiceResponse(
            service=after, warnings=at_least(Severity.WARNING, findings), findings=to_message(findings)
        )

    async def _ask_nodes(
        self, request: CreateServiceRequest | UpdateServiceRequest, change: Callable[[Transaction, Operation], object]
    ) -> None:
        """Run the rules that ask the nodes, on a trial, if the service has volumes beside paths of its node."""
        claims = claims_of(request.spec)
        if not claims.volumes or not any(one.kind in (Kind.BIND, Kind.DEVICE) for one in claims.written):
            return
        tx = self._store.trial()
        with self._operations.begin(current_caller()) as op:
            try:
                origin = Origin(intent_of(tx, request))
                await op.attempt(tx, lambda trial: change(trial, op))
            except FlotaError:
                # The request itself reports and records this refusal.
                return
            await admit_in_steps(Stage.DRY_RUN, Proposal(tx, op, origin, changes_in(tx)))

    async def PauseUpdate(self, request: PauseUpdateRequest, context: Any) -> PauseUpdateResponse:
        """Pause a service's update. Raises NotFound, FailedPrecondition (no update in progress)."""
        changed = await self._operate(lambda tx, op: update_controls.pause_update(tx, op, request.service_id))
        return PauseUpdateResponse(service=self._store.services.get(changed.id) or changed)

    async def ResumeUpdate(self, request: ResumeUpdateRequest, context: Any) -> ResumeUpdateResponse:
        """Resume a service's paused update. Raises NotFound, FailedPrecondition (no paused update)."""
        changed = await self._operate(lambda tx, op: update_controls.resume_update(tx, op, request.service_id))
        return ResumeUpdateResponse(service=changed)

    async def RunService(self, request: RunServiceRequest, context: Any) -> RunServiceResponse:
        """Start a run of a scheduled job now. Raises NotFound, PermissionDenied, FailedPrecondition."""
        changed = await self._operate(lambda tx, op: runs.run_now(tx, op, request.service_id))
        return RunServiceResponse(service=changed)

    async def PromoteUpdate(self, request: PromoteUpdateRequest, context: Any) -> PromoteUpdateResponse:
        """Accept a service's canary. Raises NotFound, FailedPrecondition (there is none)."""
        changed = await self._operate(
            lambda tx, op: update_controls.promote_update(tx, op, request.service_id, request.one_step)
        )
        return PromoteUpdateResponse(service=changed)

    async def ResolveImage(self, request: ResolveImageRequest, context: Any) -> ResolveImageResponse:
        """The digest of a tag, for clients on other machines. Raises InvalidArgument, and the registry's errors."""
        store = await self._fresh()
        service, of_service = store.services.by_name(request.service), ""
        if service is not None and may_change(current_caller(), stack_of(service.spec.annotations)):
            of_service = stored_login(request.reference, service.spec)
        return await self._operations.resolve_image(
            request.reference, request.registry_auth, of_service, held_only=request.held_only
        )

    async def RemoveService(self, request: RemoveServiceRequest, context: Any) -> RemoveServiceResponse:
        """Remove a service. The orchestrators then stop and delete its tasks."""

        def remove(tx: Transaction, op: Operation) -> tuple[Change, list[Finding]]:
            services.remove_service(tx, op, request.service_id, Origin(intent_of(tx, request)))
            change = next(change for change in changes_in(tx) if change.after is None)
            # Only the tasks know of the files, and they go as soon as the removal is stored.
            return change, list(ended_files(tx, change))

        change, files = await self._operate(remove)
        findings = await self._findings(change)
        return RemoveServiceResponse(findings=to_message([*files, *(one for one in findings if one not in files)]))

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
            status = status_of(service, tasks, store.nodes.get, self._clock.now())
            status.waits_for_failed_job = failed_dependency(store, service, self._clock.now()) is not None
            answer.statuses.append(status)
            checked_at += len(tasks)
            if checked_at > _TASKS_AT_ONCE:
                # Yield, because this event loop also sends heartbeats.
                await asyncio.sleep(0)
                checked_at = 0
        return answer

    async def _findings(self, change: Change, request: UpdateServiceRequest | None = None) -> list[Finding]:
        """Check a change that has just been committed, so that a slow node cannot make its version outdated."""
        with self._operations.begin(current_caller()) as op:
            return await findings_of(self._store.trial(), op, change, request)


async def findings_of(
    tx: Transaction, op: Operation, change: Change, request: UpdateServiceRequest | None
) -> list[Finding]:
    """The findings for a request about one service, which they do not name. `tx` contains the change."""
    findings = [finding.but(service="") for finding in await of_changes(tx, op, [change])]
    if change.after is not None and request is not None and request.rollback and not request.rollback_to:
        findings += map(Finding, rollback_warnings(tx, change.after))
    if change.before is not None and request is not None and request.rollback:
        findings += _of_kept_replica(tx, change.before, request.rollback_to)
    if change.after is not None and request is not None and not request.rollback:
        findings += ignored_login(request.spec, change.after.spec)
        if change.after.spec.task.container.image != request.spec.task.container.image:
            findings += keep_digest(tx, change.after, copy.deepcopy(request.spec))
    return by_severity(findings)


def _of_kept_replica(tx: Transaction, before: Service, revision: int) -> list[Finding]:
    # The rollback may have pushed its own target out of the history.
    with suppress(NotFound):
        target = revision_of(tx, before, revision).spec if revision else before.previous_spec
        return keep_one_replica(tx, before, copy.deepcopy(target))
    return []


def intent_of(tx: Transaction, request: CreateServiceRequest | UpdateServiceRequest | RemoveServiceRequest) -> Intent:
    """Return the intent of a request that `tx` has not carried out yet."""
    if isinstance(request, RemoveServiceRequest):
        return Intent.DOCKER if request.prunes else Intent.USER_EDIT
    if isinstance(request, CreateServiceRequest):
        if request.defers_ports:
            return Intent.MIGRATION
        return Intent.DOCKER if request.deployed_services else Intent.USER_EDIT
    if request.rollback == UpdateServiceRequest.ROLLBACK_PREVIOUS:
        return Intent.SERVICE_ROLLBACK
    # Only a deploy by Docker's client renews its record; other updates repeat the stored one.
    docker = DockerDeploy.of(Service(as_given=request.as_given))
    if docker is not None and docker.deployed_at:
        stored = find(tx.services, "service", request.service_id)
        return Intent.USER_EDIT if docker == DockerDeploy.of(stored) else Intent.DOCKER
    return Intent.USER_EDIT


def create_as_requested(
    tx: Transaction, op: Operation, request: CreateServiceRequest, spec: ServiceSpec, id: str = ""
) -> Service:
    """Carry out a CreateService request, whose checked spec is `spec`."""
    origin = Origin(intent_of(tx, request), request.as_given, deployed=request.deployed_services)
    return services.create_service(tx, op, spec, id, origin)


def update_as_requested(tx: Transaction, op: Operation, request: UpdateServiceRequest) -> Service:
    """Carry out an UpdateService request, which is either an update or a rollback."""
    if request.rollback == UpdateServiceRequest.ROLLBACK_PREVIOUS:
        before = find(tx.services, "service", request.service_id)
        service = services.roll_back_service(tx, op, request.service_id, request.rollback_to, request.version)
        note_service_rollback(tx, before.spec, service.spec)
        return service
    spec = spec_of("service", request)
    stored = find(tx.services, "service", request.service_id)
    is_autoscaled = stored.spec.autoscale.max_replicas and spec.autoscale.max_replicas
    if is_autoscaled and spec.replicated.replicas == replicas_of(stored):
        # Keep the stored replica count, because Docker clients send back the count that they were shown.
        spec.replicated.CopyFrom(stored.spec.replicated)
    if request.prefers_previous_login and not without_empty_login(spec.task.container.registry_auth):
        spec = copy.deepcopy(spec)
        spec.task.container.registry_auth = previous_login(tx, op.caller_in(tx), spec.task.container.image, stored)
    origin = Origin(
        intent_of(tx, request),
        request.as_given,
        request.explicit_monitors,
        request.deployed_services,
        renews_volumes=request.renew_anon_volumes,
    )
    asked = Service(spec=spec)
    admit(Stage.REQUEST, Proposal(tx, op, origin, [Change(stored, asked)]))
    return services.update_service(tx, op, request.service_id, asked.spec, request.version, origin)
