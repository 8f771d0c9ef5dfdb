"""Applies the rules of flota's stacks to `docker stack deploy` and `rm`, which send one object at a time."""

import asyncio
from collections.abc import Collection
from typing import TypeVar

from flota.base.wall_time import wall_time
from flota.docker_api.http import Call
from flota.docker_api.translation.fields import Fields
from flota.model.stack_records import RECORD
from flota.specs.ownership import STACK
from flota.specs.sharing import shared_with
from flota.specs.versions import File, full_name, owner_of
from flota.stacks import unnamed
from flota.stacks.last_deploys import DockerDeploy, LastDeploys
from flota.stacks.model import StackState
from flota.stacks.pruning import external_by_hand
from flota.stacks.records import REVISION, from_config
from flota.stacks.translation.names import IMAGE
from flota.v1.control_pb2 import ListConfigsRequest, ListFilters, ListServicesRequest
from flota.v1.objects_pb2 import Config, Secret, Service
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import GetStackRequest, StoredRevision
from flota.v1.types_pb2 import Annotations

F = TypeVar("F", Secret, Config)


def last_deploy(call: Call, given: Fields, asked: ServiceSpec, stored: Service | None) -> DockerDeploy | None:
    """Return the record that the service has after this request. Call it before `keep_unnamed`."""
    if _is_deploy(call, given, asked):
        stacks = sorted(shared_with(asked.annotations.labels))
        return DockerDeploy(stacks, asked.replicated.HasField("replicas"), wall_time())
    return DockerDeploy.of(stored) if stored is not None else DockerDeploy([])


async def keep_unnamed(call: Call, given: Fields, asked: ServiceSpec, stored: Service) -> list[str]:
    """If the request is a deploy, add the entries that no file has named to its spec. Returns warnings."""
    named = unnamed.entries_of(asked) | ({unnamed.REPLICAS} if asked.replicated.HasField("replicas") else set())
    if not _is_deploy(call, given, asked) or unnamed.entries_of(stored.spec) <= named:
        return []
    last_deploys = LastDeploys(await _revisions(call, asked.annotations.labels[STACK]))
    entries = await asyncio.to_thread(last_deploys.unnamed, stored, named)
    kept = unnamed.keep(asked, stored.spec, entries)
    return [f"service {asked.annotations.name}: {unnamed.described(kept)}"] if kept else []


async def check_not_handed_back(call: Call, annotations: Annotations) -> None:
    """Refuse a deploy at its first network, secret or config, as the leader will at its first service."""
    if stack := annotations.labels.get(STACK):
        await call.backend.control.GetStack(GetStackRequest(name=stack, refuses_handed_back=True))


async def without_external(call: Call, label_filters: Collection[str], listed: list[F]) -> list[F]:
    """Omit the objects that a stack's removal keeps from a listing by its label, which `docker stack rm` removes."""
    stacks = {text.removeprefix(f"{STACK}=") for text in label_filters if text.startswith(f"{STACK}=")}
    kept: set[str] = set()
    for stack in stacks.intersection(map(owner_of, listed)):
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
    is_docker = call.request.headers.get("User-Agent", "").startswith("Docker-Client/")
    labels = asked.annotations.labels
    return is_docker and STACK in labels and IMAGE in labels and not given.part("TaskTemplate").text("Runtime")
