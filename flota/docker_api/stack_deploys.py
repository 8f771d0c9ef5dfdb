"""Makes `docker stack deploy` change only what a file has named (stacks/unnamed.py)."""

import asyncio

from flota.base.wall_time import wall_time
from flota.docker_api.http import Call
from flota.docker_api.translation.fields import Fields
from flota.model.stack_records import RECORD
from flota.specs.ownership import STACK
from flota.specs.sharing import shared_with
from flota.stacks import unnamed
from flota.stacks.last_deploys import DockerDeploy, LastDeploys
from flota.stacks.records import REVISION, from_config
from flota.stacks.translation.names import IMAGE
from flota.v1.control_pb2 import ListConfigsRequest, ListFilters
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ServiceSpec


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
    filters = ListFilters(labels={STACK: asked.annotations.labels[STACK], RECORD: REVISION})
    configs = (await call.backend.control.ListConfigs(ListConfigsRequest(filters=filters))).configs
    entries = await asyncio.to_thread(LastDeploys(filter(None, map(from_config, configs))).unnamed, stored, named)
    kept = unnamed.keep(asked, stored.spec, entries)
    return [f"service {asked.annotations.name}: {unnamed.described(kept)}"] if kept else []


def _is_deploy(call: Call, given: Fields, asked: ServiceSpec) -> bool:
    """Whether Docker's client builds the spec from a file. Its other commands write back the shown `Runtime`."""
    is_docker = call.request.headers.get("User-Agent", "").startswith("Docker-Client/")
    labels = asked.annotations.labels
    return is_docker and STACK in labels and IMAGE in labels and not given.part("TaskTemplate").text("Runtime")
