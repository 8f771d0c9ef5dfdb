"""Looks up this machine's containers, both tasks and standalone ones, by the names that Docker's clients use."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import grpc
import grpc.aio

from flota.base.wall_time import date_before
from flota.docker_api.failures import HttpFailure
from flota.docker_api.http import Call
from flota.docker_api.translation import container
from flota.docker_api.translation.container import Local
from flota.docker_api.translation.host_config import with_image
from flota.docker_api.translation.machine import is_manager
from flota.rpc.errors import InvalidArgument, NotFound
from flota.specs.docker_api.go_json import IMAGE_CONFIG, read_json
from flota.specs.images.image_references import ImageReference
from flota.specs.networks.network_options import HOST, NONE, PREDEFINED
from flota.specs.services.task_names import BadTaskName, TaskResolver
from flota.specs.task_states import task_name
from flota.v1.containers_pb2 import (
    ContainerSizesRequest,
    ListBridgesRequest,
    ListContainersRequest,
    PlainContainer,
    WaitContainerRequest,
    WatchContainersRequest,
)
from flota.v1.control_pb2 import ListNetworksRequest
from flota.v1.local_pb2 import (
    InfoRequest,
    InspectImageRequest,
    InspectImageResponse,
    ListImagesRequest,
    ListLocalTasksRequest,
    LocalContainer,
)
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import ContainerHealth


async def all_of(call: Call, wanted: str = "") -> list[Local]:
    """Return all local containers: those of tasks (running or exited) and standalone containers.

    With `wanted`, tasks that `pick` would not select by that word may be left out.
    """
    response = await call.backend.agent.ListTasks(ListLocalTasksRequest(container=wanted.removeprefix("/")))
    known = response.containers
    others = await call.backend.containers.ListContainers(ListContainersRequest())
    removed = set(others.removed_tasks)
    tasks = (task for task in response.tasks if container.exists(task) and task.id not in removed)
    return [_local(task, None, known[task.id]) for task in tasks] + [
        _local(plain.task, plain, plain) for plain in others.containers
    ]


async def plain_ones(call: Call) -> list[Local]:
    """Standalone containers."""
    found = await call.backend.containers.ListContainers(ListContainersRequest())
    return [_local(plain.task, plain, plain) for plain in found.containers]


def _local(task: Task, plain: PlainContainer | None, known: LocalContainer | PlainContainer) -> Local:
    health: ContainerHealth | None = known.health if known.HasField("health") else None
    return Local(task, plain, known.image_id, known.log_path, health, known.paused)


async def find(call: Call, wanted: str) -> Local:
    """Find a container by id, name or id prefix. Raises NotFound, or InvalidArgument if several match.

    A task's container is also found by names such as SERVICE.SLOT.
    """
    try:
        return pick(await all_of(call, wanted), wanted)
    except NotFound:
        # `docker inspect` asks for a container first, so a service's name or a task's id must not find one.
        if "." not in wanted:
            raise
        existing = await all_of(call)
        hostname = (await call.backend.local.Info(InfoRequest())).description.hostname
        with suppress(BadTaskName):
            match = TaskResolver.of_node((one.task for one in existing), hostname).resolve(wanted)
            if match.tasks and match.service != wanted:
                return next(one for one in existing if one.task.id == match.tasks[0].id)
        raise


def pick(existing: Iterable[Local], wanted: str) -> Local:
    """Select a container from a list by id, name or id prefix. Raises NotFound, InvalidArgument."""
    wanted, existing = wanted.removeprefix("/"), list(existing)
    exact = [one for one in existing if wanted in (container.container_id(one.task), task_name(one.task))]
    found = exact or [one for one in existing if wanted and container.container_id(one.task).startswith(wanted)]
    if len(found) > 1:
        raise InvalidArgument(f"Multiple IDs found with provided prefix: {wanted}")
    if not found:
        raise NotFound(f"No such container: {wanted}")
    return found[0]


async def sizes(call: Call) -> Callable[[Local], dict[str, int]]:
    """Return a function that gives a container's sizes in bytes: its writable layer, and the total with its image."""
    written = (await call.backend.containers.ContainerSizes(ContainerSizesRequest())).written
    images = (await call.backend.agent.ListImages(ListImagesRequest())).images
    of_image = {image.id: image.size_bytes for image in images}

    def of(local: Local) -> dict[str, int]:
        own = written.get(local.task.id, 0)
        return {"SizeRw": own, "SizeRootFs": own + of_image.get(local.image_id, 0)}

    return of


async def image_of(call: Call, local: Local) -> dict[str, Any]:
    """Return the `config` section of the container's image; empty if the image was removed."""
    return (await image_configuration(call, local.image_id)).get("config") or {}


async def image_configuration(call: Call, image_id: str) -> dict[str, Any]:
    """Return an image's full configuration; empty if the image was removed."""
    found = await _image(call, image_id)
    return read_json(found.configuration, IMAGE_CONFIG) if found is not None else {}


async def image_id(call: Call, name: str) -> str:
    """An image's id, by name or id; empty when there is none."""
    found = await _image(call, name)
    return found.image.id if found is not None else ""


async def _image(call: Call, name: str) -> InspectImageResponse | None:
    if not name:
        return None
    try:
        return await call.backend.agent.InspectImage(InspectImageRequest(reference=name))
    except grpc.aio.AioRpcError as error:
        if error.code() in (grpc.StatusCode.NOT_FOUND, grpc.StatusCode.INVALID_ARGUMENT):
            return None
        raise


async def with_images(call: Call, existing: Iterable[Local]) -> list[Local]:
    """Return the containers with their images' exposed ports, default commands and current names filled in."""
    names = {
        name: image.id
        for image in (await call.backend.agent.ListImages(ListImagesRequest())).images
        for name in image.references
    }
    images: dict[str, dict[str, Any]] = {}
    found = []
    for one in existing:
        if one.image_id not in images:
            images[one.image_id] = await image_of(call, one)
        found.append(with_image(one, images[one.image_id])._replace(image_name=_image_name(one, names)))
    return found


def _image_name(local: Local, names: Mapping[str, str]) -> str:
    """As in Docker: the image name in the spec if it still refers to the container's image, otherwise the image id."""
    name = local.task.spec.container.image
    try:
        wanted = ImageReference.parse(name)
    except ValueError:
        return name
    is_id = local.image_id.removeprefix("sha256:").startswith(name.removeprefix("sha256:"))
    if wanted.digest or is_id or names.get(wanted.tagged().familiar) == local.image_id:
        return name
    return local.image_id


async def find_plain(call: Call, to_do: str) -> PlainContainer:
    """Return the standalone container named in the URL path.

    Raises the errors of `find`, and 501 for a task's container, which only its service controls.
    """
    local = await find(call, call.name())
    if local.plain is None:
        service = local.task.service_annotations.name
        raise HttpFailure(501, f"cannot {to_do} a container of service {service}: docker service update, scale, rm")
    return local.plain


async def bridges(call: Call) -> list[Network]:
    """Networks local to this machine, with the pseudo-networks (host, none)."""
    made = list((await call.backend.containers.ListBridges(ListBridgesRequest())).networks)
    for name, driver in ((HOST, "host"), (NONE, "null")):
        other = Network(id=name)
        other.spec.annotations.name, other.spec.driver.name = name, driver
        made.append(other)
    return made


async def bridge(call: Call, wanted: str) -> Network | None:
    """Find a local network by id, name or id prefix. Raises InvalidArgument if several match."""
    existing = await bridges(call)
    exact = [each for each in existing if wanted in (each.id, each.spec.annotations.name)]
    found = exact or [each for each in existing if wanted and each.id.startswith(wanted) and each.id not in PREDEFINED]
    if len(found) > 1:
        raise InvalidArgument(f"network {wanted} is ambiguous: {len(found)} networks match")
    return found[0] if found else None


async def networks(call: Call) -> dict[str, Network]:
    """Return local and swarm networks by id. Swarm networks are omitted if no manager is reachable."""
    return {each.id: each for each in (*await bridges(call), *await swarm_networks(call))}


async def swarm_networks(call: Call) -> list[Network]:
    """The swarm's networks; none when no manager can be reached."""
    try:
        if not is_manager(await call.backend.local.Info(InfoRequest())):
            return []
        return list((await call.backend.last_known.ListNetworks(ListNetworksRequest(), timeout=3)).networks)
    except grpc.aio.AioRpcError as error:
        if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
            return []
        raise


async def ended_by_itself(call: Call, wanted: str, since: float) -> int | None:
    """Return the exit status of an auto-removed container that exited in the last `since` seconds, or None.

    `wanted` is the container's id or name.
    """
    request = WatchContainersRequest()
    request.since.FromNanoseconds(int(date_before(since) * 1e9))
    watch = call.backend.containers.WatchContainers(request)
    found = None
    try:
        async for message in watch:
            if not message.action:
                break
            task = message.container.task
            if (
                message.action == "die"
                and message.container.auto_remove
                and wanted.removeprefix("/") in (container.container_id(task), task_name(task))
            ):
                found = task.status.container.exit_code
    finally:
        watch.cancel()
    return found


async def ended(call: Call, task_id: str, limit: float | None = None) -> bool:
    """Wait until the task has ended or is unknown; false when that takes more than `limit` seconds."""
    waiting = call.backend.containers.WaitContainer(WaitContainerRequest(id=task_id))
    try:
        async with asyncio.timeout(limit):
            async for message in waiting:
                if message.ended:
                    return True
    except TimeoutError:
        return False
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.NOT_FOUND:
            raise
    finally:
        waiting.cancel()
    return True
