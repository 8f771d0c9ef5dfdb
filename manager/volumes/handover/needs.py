"""Checks that a node has all that some tasks need besides the volumes which a move or a failover brings."""

import asyncio
from collections.abc import Collection, Iterable, Sequence

from flota.manager.homes.placement import bind_homes
from flota.manager.homes.placement.task_data import missing_on
from flota.manager.homes.preflight.bind_sources import CheckTask
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.store import ReadTables
from flota.rpc.errors import FlotaError
from flota.specs.services.task_templates import expand
from flota.v1.objects_pb2 import Node, Task, VolumeHome
from flota.v1.types_pb2 import Mount
from flota.v1.volume_transfers_pb2 import CheckTaskRequest, CheckTaskResponse

# Seconds for a node's answer about one task.
_CHECK_TIMEOUT = 30.0


def slot_name(task: Task) -> str:
    """Return the slot's name for messages, such as db.1."""
    return f"{task.service_annotations.name}.{task.slot}"


def left_data(
    tasks: Iterable[Task],
    node: Node,
    carried: Sequence[VolumeHome],
    tables: ReadTables,
    shared: Collection[str] | None = None,
) -> str:
    """Describe the first data that a task would lack on the node, or return "". See `missing_on`."""
    for task in tasks:
        for binding in missing_on(node, task, tables, carried=carried, shared=shared):
            return f"{slot_name(task)} also needs {binding.what}, {binding.obstacle}"
    return ""


async def unmet_need(
    tasks: Iterable[Task], node: Node, carried: Sequence[VolumeHome], tables: ReadTables, check: CheckTask
) -> str:
    """Like `left_data`, but ask the node for paths and devices too. A node that does not answer has none."""
    for task in tasks:
        shared: Sequence[str] = ()
        if needs_host_paths(task) or bind_homes.may_have_homes(task, tables):
            try:
                async with asyncio.timeout(_CHECK_TIMEOUT):
                    shared = (await check(node, bind_homes.probe(task, tables))).shared_sources
            except (FlotaError, TimeoutError) as error:
                return f"{slot_name(task)}: {str(error) or 'the node does not answer'}"
        if why := left_data([task], node, carried, tables, shared):
            return why
    return ""


def needs_host_paths(task: Task) -> bool:
    """Whether the task uses paths or devices of its node, which only the node can check."""
    container = task.spec.container
    paths = (one.type == Mount.TYPE_BIND or "device" in one.volume_driver.options for one in container.mounts)
    return bool(container.devices) or any(paths)


async def check_task(calls: NodeCalls, node: Node, task: Task) -> CheckTaskResponse:
    """Raises FailedPrecondition if the node lacks a path or a device that the task needs."""
    request = CheckTaskRequest(mounts=task.spec.container.mounts, devices=task.spec.container.devices)
    for mount in request.mounts:
        mount.source = expand(mount.source, task, node)
        options = mount.volume_driver.options
        if "device" in options:
            options["device"] = expand(options["device"], task, node)
    return await calls.ask(node.id, "/flota.v1.VolumeTransfers/CheckTask", request, CheckTaskResponse)
