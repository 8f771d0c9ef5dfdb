"""/tasks"""

from __future__ import annotations

import grpc
import grpc.aio
from aiohttp import web

from flota.docker_api import selection
from flota.docker_api.http import Call, Route, answer
from flota.docker_api.selection import ServiceTask
from flota.specs.docker_api import responses
from flota.v1.control_pb2 import (
    GetNodeRequest,
    GetServiceRequest,
    GetTaskRequest,
    ListFilters,
    ListNetworksRequest,
    ListServicesRequest,
    ListTasksRequest,
)
from flota.v1.objects_pb2 import Service, Task
from flota.v1.task_states import is_one_off

_STATES = ("running", "shutdown", "accepted", "ready", "complete", "remove")


async def ls(call: Call) -> web.StreamResponse:
    """List the tasks that match the filters."""
    wanted = call.filters(selection.TASKS)
    wanted.one_of("desired-state", _STATES)
    control = call.backend.control
    for key in ("service", "node"):
        wanted.put(key, [await _id_of(call, key, word) for word in wanted.get(key)])
    filters = ListFilters(service_ids=wanted.get("service"), node_ids=wanted.get("node"))
    there = (await control.ListTasks(ListTasksRequest(filters=filters))).tasks
    services = {}
    if "_up-to-date" in wanted:
        services = {each.id: each for each in (await control.ListServices(ListServicesRequest())).services}
    candidates = (ServiceTask(task, is_up_to_date(task, services.get(task.service_id))) for task in there)
    tasks = [one.task for one in selection.select(selection.TASKS, wanted, candidates, ServiceTask(Task()))]
    networks = await _networks(call, tasks)
    return answer([responses.task(task, networks) for task in tasks])


async def _id_of(call: Call, kind: str, wanted: str) -> str:
    """Resolve a name in a filter to an id. An unknown name is returned as it is: it matches nothing."""
    try:
        if kind == "service":
            return (await call.backend.control.GetService(GetServiceRequest(service_id=wanted))).service.id
        return (await call.backend.control.GetNode(GetNodeRequest(node_id=wanted))).node.id
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.NOT_FOUND:
            return wanted
        raise


async def _networks(call: Call, tasks: list[Task]) -> responses.Networks:
    """The networks the tasks are on, by id: Docker shows them within each task."""
    if not any(task.networks for task in tasks):
        return {}
    return {each.id: each for each in (await call.backend.control.ListNetworks(ListNetworksRequest())).networks}


def is_up_to_date(task: Task, service: Service | None) -> bool:
    """Whether a task matches its service's current spec; changes outside the task's spec do not matter."""
    if service is None or is_one_off(task):
        return False
    if service.HasField("job_status"):
        return task.job_iteration.index == service.job_status.iteration.index
    return task.spec_version.index == service.spec_version.index or task.spec == service.spec.task


async def inspect(call: Call) -> web.StreamResponse:
    """One task."""
    task = (await call.backend.control.GetTask(GetTaskRequest(task_id=call.name()))).task
    return answer(responses.task(task, await _networks(call, [task])))


ROUTES: list[Route] = [("GET", "/tasks", ls), ("GET", "/tasks/{id}", inspect)]
