"""Applies the rules of flota's stacks to `docker stack deploy` and `rm`, which send one object at a time."""

import asyncio
from collections.abc import Collection

from flota.base.wall_time import wall_time
from flota.docker_api import deploy_progress
from flota.docker_api.http import BACKEND, Call
from flota.docker_api.translation.fields import Fields
from flota.specs.access.ownership import SHARED, STACK
from flota.specs.access.sharing import shared_with
from flota.specs.stacks.stack_records import RECORD
from flota.specs.versions import File, full_name, kind_of, owner_of
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.volume_labels import external_volumes
from flota.stacks import unnamed
from flota.stacks.last_deploys import NAMED_SHARING, DockerDeploy, LastDeploys
from flota.stacks.model import StackState
from flota.stacks.pruning import entry, external_by_hand
from flota.stacks.records import REVISION, from_config
from flota.stacks.successors import Former, inherit
from flota.stacks.translation.names import IMAGE
from flota.v1.control_pb2 import (
    CheckChangesRequest,
    CreateServiceRequest,
    CreateServiceResponse,
    ListConfigsRequest,
    ListFilters,
    ListServicesRequest,
    UpdateServiceRequest,
)
from flota.v1.objects_pb2 import Config, Secret, Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import GetStackRequest, StoredRevision
from flota.v1.types_pb2 import Annotations


def last_deploy(call: Call, given: Fields, asked: ServiceSpec, stored: Service | None) -> DockerDeploy | None:
    """Return the record that the service has after this request. Call it before `keep_unnamed`."""
    if _is_deploy(call, given, asked):
        stacks = sorted(shared_with(asked.annotations.labels))
        return DockerDeploy(stacks, asked.replicated.HasField("replicas"), wall_time())
    return DockerDeploy.of(stored) if stored is not None else DockerDeploy([])


async def keep_unnamed(call: Call, given: Fields, asked: ServiceSpec, stored: Service | None) -> list[str]:
    """If the request is a deploy, add the entries that no file has named to its spec. Returns warnings."""
    named = unnamed.entries_of(asked) | ({unnamed.REPLICAS} if asked.replicated.HasField("replicas") else set())
    if not _is_deploy(call, given, asked):
        return []
    # Docker's files cannot name a protection, so they end none.
    formers = [Former(one.id, _trusted(one), unnamed.entries_of(one.spec)) for one in deploy_progress.pruned(call)]
    kept = inherit(asked, stored, formers)
    if stored is not None and (missing := unnamed.entries_of(stored.spec) - named):
        last_deploys = LastDeploys(await _revisions(call, asked.annotations.labels[STACK]))
        entries = await asyncio.to_thread(last_deploys.unnamed, stored, named)
        kept += unnamed.keep(asked, stored.spec, entries | unnamed.protections(missing))
    return [f"service {asked.annotations.name}: {unnamed.described(kept)}"] if kept else []


def _trusted(pruned: Service) -> ServiceSpec:
    """Only the managers know whether a successor has host access, which an operator's commands must not get."""
    return unnamed.without_commands(pruned.spec) if pruned.written_by_operator else pruned.spec


async def keep_sharing(call: Call, asked: Annotations, stored: File) -> None:
    """If the request is a deploy, add the sharing that no file has named to the labels of a secret or config."""
    note_sharing(call, asked)
    stack, live = asked.labels.get(STACK), stored.spec.annotations.labels
    if call.is_from_docker and stack and (live.get(SHARED) or NAMED_SHARING in live):
        # An empty record counts too, as it replaces that of an earlier deploy by flota.
        asked.labels.setdefault(NAMED_SHARING, "")
        last_deploys, name = LastDeploys(await _revisions(call, stack)), entry(kind_of(stored), full_name(stored))
        unnamed.keep_sharing(asked.labels, live, await asyncio.to_thread(last_deploys.unnamed_sharing, name, live))


def note_sharing(call: Call, asked: Annotations) -> None:
    """If a deploy writes this secret or config, record the sharing that its file names."""
    if deploy_progress.is_deploying(call) and asked.labels.get(SHARED):
        asked.labels[NAMED_SHARING] = asked.labels[SHARED]


async def create(call: Call, given: Fields, request: CreateServiceRequest) -> CreateServiceResponse:
    """Create a service, and tell the leader which others its deploy is known to have."""
    request.deployed_services[:] = note_deployed(call, request.spec)
    await check_volumes(call, given, request, ServiceSpec())
    return await call.backend.control.CreateService(request)


def note_deployed(call: Call, spec: ServiceSpec) -> list[str]:
    """Add the service to those that the file of a running deploy is known to have, and return them all."""
    known = call.request.app[BACKEND].deployed_services.get(spec.annotations.labels.get(STACK, ""))
    if known is None:
        return []
    known.add(spec.annotations.name)
    return sorted(known)


async def check_volumes(
    call: Call, given: Fields, request: CreateServiceRequest | UpdateServiceRequest, stored: ServiceSpec
) -> None:
    """If the request is a deploy, have the leader refuse a missing external volume, or one that is left behind."""
    kept = {source for source in claims_of(request.spec).sources if "{{" not in source}
    may_leave = any(one.is_volume and one.source not in kept for one in claims_of(stored).written)
    if _is_deploy(call, given, request.spec) and (
        may_leave or external_volumes(request.spec) - external_volumes(stored)
    ):
        check = CheckChangesRequest(from_file=True, is_attempt=True)
        if isinstance(request, CreateServiceRequest):
            check.changes.add(create_service=request)
        else:
            check.changes.add(update_service=request)
        await call.backend.control.CheckChanges(check)


async def check_not_handed_back(call: Call, annotations: Annotations) -> None:
    """Refuse a deploy at its first network, secret or config, as the leader will at its first service."""
    if stack := annotations.labels.get(STACK):
        await call.backend.control.GetStack(GetStackRequest(name=stack, refuses_handed_back=True))


async def without_external[F: (Secret, Config)](call: Call, label_filters: Collection[str], listed: list[F]) -> list[F]:
    """Omit the objects that a stack's removal keeps from a listing by its label, which `docker stack rm` removes."""
    kept: set[str] = set()
    for stack in deploy_progress.stacks_in(label_filters).intersection(map(owner_of, listed)):
        request = ListServicesRequest(filters=ListFilters(labels={STACK: stack}))
        services = (await call.backend.control.ListServices(request)).services
        own: dict[str, File] = {full_name(obj): obj for obj in listed if owner_of(obj) == stack}
        existing = StackState(
            {service.spec.annotations.name: service for service in services},
            secrets={name: obj for name, obj in own.items() if isinstance(obj, Secret)},
            configs={name: obj for name, obj in own.items() if isinstance(obj, Config)},
        )
        external = await asyncio.to_thread(external_by_hand, existing, await _revisions(call, stack))
        kept.update(obj.id for _, obj in external)
    return [obj for obj in listed if obj.id not in kept]


async def _revisions(call: Call, stack: str) -> list[StoredRevision]:
    request = ListConfigsRequest(filters=ListFilters(labels={STACK: stack, RECORD: REVISION}))
    return list(filter(None, map(from_config, (await call.backend.control.ListConfigs(request)).configs)))


def _is_deploy(call: Call, given: Fields, asked: ServiceSpec) -> bool:
    """Whether Docker's client builds the spec from a file. Its other commands write back the shown `Runtime`."""
    labels = asked.annotations.labels
    return (
        call.is_from_docker and STACK in labels and IMAGE in labels and not given.part("TaskTemplate").text("Runtime")
    )
