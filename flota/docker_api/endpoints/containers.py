"""/containers: list, inspect and stop the containers on this machine.

The containers of tasks are created and replaced by their services, not through this API.
"""

import shlex

import grpc
import grpc.aio
from aiohttp import web
from google.protobuf.duration_pb2 import Duration

from flota.base.wall_time import wall_time
from flota.docker_api import local_containers, selection
from flota.docker_api.endpoints import logs as log_lines
from flota.docker_api.failures import HttpFailure
from flota.docker_api.filters import Filters
from flota.docker_api.http import Call, Route, answer, nothing
from flota.docker_api.selection import Container
from flota.docker_api.streams import Streaming
from flota.docker_api.translation import container
from flota.docker_api.translation.container_inspected import inspected, with_links, without_own_alias
from flota.docker_api.translation.host_config import driver_options
from flota.rpc.errors import InvalidArgument, NotFound, PermissionDenied
from flota.specs.docker_api.filters import select
from flota.specs.services.command_lines import PS_NAMES_ONLY, PS_REFUSAL, is_default_ps
from flota.specs.task_states import is_terminal, task_name
from flota.v1.containers_pb2 import (
    ContainerLogsRequest,
    PauseContainerRequest,
    RemoveContainerRequest,
    StopContainerRequest,
    WaitContainerRequest,
)
from flota.v1.local_pb2 import ListVolumesRequest
from flota.v1.objects_pb2 import Network, Task
from flota.v1.tasks_pb2 import SignalTaskRequest, TopRequest
from flota.v1.types_pb2 import Mount

# A filter value that matches nothing, for `ancestor` and `id` filters without a match.
_NONE = "none"
_BLANK = Container(container.Local(Task()))
# The states that `docker ps` lists by default.
_ALIVE = ("running", "paused", "restarting")
_GRACE = 10
# Seconds to wait for the worker to report that a task's process has exited.
_EXIT_REPORT_TIMEOUT = 2.0
# The grace period for `docker stop -t -1`: effectively unlimited.
_FOR_EVER = 10 * 365 * 86400
# Seconds to keep the exit status of an auto-removed container. Some clients (dockerode, scripts) wait for a container
# only after starting it, when it may already have been removed.
_REMEMBERED = 60.0
_UNTIL = {
    "": WaitContainerRequest.UNTIL_STOPPED,
    "not-running": WaitContainerRequest.UNTIL_STOPPED,
    "next-exit": WaitContainerRequest.UNTIL_NEXT_EXIT,
    "removed": WaitContainerRequest.UNTIL_REMOVED,
}


async def ls(call: Call) -> web.StreamResponse:
    """List running containers; with all=1 stopped ones, too."""
    wanted = call.filters(selection.CONTAINERS)
    selection.check_containers(wanted)
    limit = call.number("limit")
    everything = call.flag("all") or limit > 0 or "status" in wanted
    networks = await local_containers.networks(call)
    existing = await local_containers.all_of(call)
    await _resolve_filters(call, wanted, existing)
    shown = [one for one in existing if everything or container.status(one) in _ALIVE]
    shown.sort(key=lambda one: -one.task.meta.created_at.ToNanoseconds())
    shown = await local_containers.with_images(call, shown)
    candidates = (Container(one, _names(one.task, networks)) for one in shown)
    found = [one.local for one in select(selection.CONTAINERS, wanted, candidates, _BLANK)]
    now = wall_time()
    found = found[:limit] if limit > 0 else found
    sizes = await local_containers.sizes(call) if call.flag("size") else lambda one: {}
    return answer([container.listed(one, networks, now) | sizes(one) for one in found])


def _names(task: Task, networks: dict[str, Network]) -> tuple[str, ...]:
    return tuple(
        networks[each.network_id].spec.annotations.name for each in task.networks if each.network_id in networks
    )


async def _resolve_filters(call: Call, wanted: Filters, existing: list[container.Local]) -> None:
    """Resolve the names in filter values, in place. Raises NotFound.

    The containers in `before` and `since` become creation times. Values of `id` and `ancestor` become full ids.
    """
    if "id" in wanted:
        wanted.put("id", [_NONE, *(_only_id(existing, beginning) for beginning in wanted.get("id"))])
    for key in ("before", "since"):
        found = [local_containers.pick(existing, name) for name in wanted.get(key)]
        wanted.put(key, [str(one.task.meta.created_at.ToNanoseconds()) for one in found])
    if "ancestor" in wanted:
        ancestors = [await local_containers.image_id(call, name) for name in wanted.get("ancestor")]
        used = {one.image_id for one in existing}
        wanted.put("ancestor", [_NONE, *[id for id in used if await _is_based_on(call, id, ancestors)]])


def _only_id(existing: list[container.Local], beginning: str) -> str:
    """Return the container id with this prefix. As in Docker, an ambiguous prefix matches nothing."""
    found = [id for id in (container.container_id(one.task) for one in existing) if id.startswith(beginning)]
    return found[0] if beginning and len(found) == 1 else _NONE


async def _is_based_on(call: Call, image_id: str, ancestors: list[str]) -> bool:
    """Whether the image is one of `ancestors`, or descends from one of them through `docker commit`."""
    seen = set()
    while image_id and image_id not in seen:
        if image_id in ancestors:
            return True
        seen.add(image_id)
        image_id = (await local_containers.image_configuration(call, image_id)).get("parent") or ""
    return False


async def inspect(call: Call) -> web.StreamResponse:
    local = await local_containers.find(call, call.name())
    image = await local_containers.image_of(call, local)
    places = await _places(call, local.task)
    sizes = (await local_containers.sizes(call))(local) if call.flag("size") else {}
    shown = inspected(local, await local_containers.networks(call), image, places) | sizes
    others = await local_containers.all_of(call) if local.plain is not None and local.plain.links else []
    shown = with_links(shown, local, {one.task.id: task_name(one.task) for one in others})
    await call.backend.hide_passwords(driver_options(shown["HostConfig"]))
    return answer(without_own_alias(shown) if call.version >= (1, 45) else shown)


async def _places(call: Call, task: Task) -> dict[str, str]:
    """Return the mount points of the task's volumes by name.

    The result is empty for viewers. They may not list volumes.
    """
    names = [mount.source for mount in task.spec.container.mounts if mount.type == Mount.TYPE_VOLUME]
    try:
        volumes = (await call.backend.agent.ListVolumes(ListVolumesRequest(names=names))).volumes if names else ()
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.PERMISSION_DENIED:
            raise
        return {}
    return {volume.name: volume.mountpoint for volume in volumes}


async def logs(call: Call) -> web.StreamResponse:
    """Stream the container's log from this machine."""
    task = (await local_containers.find(call, call.name())).task
    await call.backend.check_logs(task)
    if task.log_driver.name == "none":
        raise HttpFailure(501, "configured logging driver does not support reading")
    request = ContainerLogsRequest(id=task.id, options=log_lines.options(call), blocks=True)
    return await log_lines.lines(
        call, call.backend.containers.ContainerLogs(request), task.spec.container.tty, container.log_attributes(task)
    )


async def top(call: Call) -> web.StreamResponse:
    """List the container's processes."""
    task = await _running(call)
    request = TopRequest(task=task.id, ps_arguments=shlex.split(call.query("ps_args")))
    if not await call.backend.may_read_commands(task):
        if not is_default_ps(request.ps_arguments):
            raise PermissionDenied(PS_REFUSAL)
        request.ps_arguments[:] = PS_NAMES_ONLY
    shown = await call.backend.containers.TopOf(request)
    return answer({"Titles": list(shown.titles), "Processes": [list(each.values) for each in shown.processes]})


async def kill(call: Call) -> web.StreamResponse:
    """Signal the container's main process. If a task's container exits as a result, its service replaces it."""
    task = await _running(call)
    try:
        await call.backend.containers.SignalContainer(SignalTaskRequest(task=task.id, signal=call.query("signal")))
    except grpc.aio.AioRpcError as error:
        # The container has exited in the meantime. Clients recognise this by the status 409.
        if error.code() == grpc.StatusCode.FAILED_PRECONDITION:
            raise HttpFailure(409, error.details() or "") from None
        raise
    return nothing(204)


async def stop(call: Call) -> web.StreamResponse:
    """Send the container's stop signal, then SIGKILL after `t` seconds. A task is replaced by its service."""
    local = await local_containers.find(call, call.name())
    if local.plain is not None:
        response = await call.backend.containers.StopContainer(stop_request(call, local.task.id))
        return nothing(304 if response.unchanged else 204)
    return await _stop_task(call, local.task)


def stop_request(call: Call, container_id: str) -> StopContainerRequest:
    """Build a request from the query parameters of `stop` or `restart`. Raises InvalidArgument."""
    request = StopContainerRequest(id=container_id, signal=call.query("signal"))
    if call.query("t"):
        seconds = call.number("t")
        request.grace.CopyFrom(Duration(seconds=_FOR_EVER if seconds < 0 else seconds))
    return request


async def _stop_task(call: Call, task: Task) -> web.StreamResponse:
    if is_terminal(task):
        return nothing(304)
    spec = task.spec.container
    first = call.query("signal") or spec.stop_signal or "TERM"
    grace = call.number("t") if call.query("t") else (spec.stop_grace_period.seconds or _GRACE)
    await _signal_task(call, task, first)
    if not await local_containers.ended(call, task.id, None if grace < 0 else grace):
        await _signal_task(call, task, "KILL")
        await local_containers.ended(call, task.id)
    return nothing(204)


async def _signal_task(call: Call, task: Task, signal: str) -> None:
    """Signal a task. Ignore the error if the task has already exited."""
    try:
        await call.backend.containers.SignalContainer(SignalTaskRequest(task=task.id, signal=signal))
    except grpc.aio.AioRpcError:
        if not await local_containers.ended(call, task.id, _EXIT_REPORT_TIMEOUT):
            raise


async def pause(call: Call) -> web.StreamResponse:
    """Suspend all the container's processes."""
    return await _pause(call, resume=False)


async def unpause(call: Call) -> web.StreamResponse:
    """Resume the container's processes."""
    return await _pause(call, resume=True)


async def _pause(call: Call, *, resume: bool) -> web.StreamResponse:
    local = await local_containers.find(call, call.name())
    state, id = container.status(local), container.container_id(local.task)
    if state == "paused" and not resume:
        raise HttpFailure(409, f"Container {id} is already paused")
    if state != "paused" and (resume or state != "running"):
        raise HttpFailure(409, f"Container {id} is not {'paused' if resume else 'running'}")
    await call.backend.containers.PauseContainer(PauseContainerRequest(id=local.task.id, resume=resume))
    return nothing(204)


async def _running(call: Call) -> Task:
    local = await local_containers.find(call, call.name())
    if container.status(local) not in ("running", "paused"):
        raise HttpFailure(409, f"Container {container.container_id(local.task)} is not running")
    return local.task


async def wait(call: Call) -> web.StreamResponse:
    """Wait for the container's exit status. Headers are sent at once, because clients block until they arrive."""
    condition = call.query("condition")
    if condition not in _UNTIL:
        raise InvalidArgument.of("condition", condition, f"one of {', '.join(filter(None, _UNTIL))} is needed")
    try:
        container_id = (await local_containers.find(call, call.name())).task.id
    except NotFound:
        if (code := await local_containers.ended_by_itself(call, call.name(), _REMEMBERED)) is None:
            raise
        return answer({"StatusCode": code})
    waiting = call.backend.containers.WaitContainer(WaitContainerRequest(id=container_id, until=_UNTIL[condition]))
    out: Streaming | None = None
    try:
        async for response in waiting:
            if not response.ended:
                out = await Streaming(call, "application/json").__aenter__()
            elif out is not None:
                await out.line({"StatusCode": response.exit_code})
    finally:
        waiting.cancel()
    assert out is not None
    return out.response


async def remove(call: Call) -> web.StreamResponse:
    """Remove a container. A running container requires `force`.

    If the container belongs to a task, the service replaces it, and its log is kept for `service logs`.
    """
    if call.flag("link"):
        # `docker rm --link web` must never remove the container itself.
        raise HttpFailure(409, "Conflict, cannot remove the default link name of the container")
    local = await local_containers.find(call, call.name())
    task = local.task
    force = call.flag("force")
    if local.plain is not None:
        if (state := container.status(local)) in ("running", "paused") and not force:
            first = "stop" if state == "running" else "unpause"
            raise HttpFailure(
                409,
                f'cannot remove container "/{task_name(task)}": container is {state}: {first} the container before '
                "removing or force remove",
            )
    elif not is_terminal(task):
        if not force:
            raise HttpFailure(
                409,
                f'cannot remove container "/{task_name(task)}": container is running: it belongs to service '
                f"{task.service_annotations.name}, remove that one, or kill the container with force",
            )
        await _signal_task(call, task, "KILL")
        await local_containers.ended(call, task.id)
    try:
        await call.backend.containers.RemoveContainer(
            RemoveContainerRequest(id=task.id, force=force, volumes=call.flag("v"))
        )
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.FAILED_PRECONDITION:
            raise HttpFailure(409, error.details() or "") from None
        # The managers may have removed the task meanwhile.
        if local.plain is not None or error.code() != grpc.StatusCode.NOT_FOUND:
            raise
    return nothing(204)


ROUTES: list[Route] = [
    ("GET", "/containers/json", ls),
    ("GET", "/containers/{id}/json", inspect),
    ("GET", "/containers/{id}/logs", logs),
    ("GET", "/containers/{id}/top", top),
    ("POST", "/containers/{id}/kill", kill),
    ("POST", "/containers/{id}/stop", stop),
    ("POST", "/containers/{id}/pause", pause),
    ("POST", "/containers/{id}/unpause", unpause),
    ("POST", "/containers/{id}/wait", wait),
    ("DELETE", "/containers/{id}", remove),
]
