"""/containers/{id}/stats"""

import asyncio
from typing import Any

import grpc
import grpc.aio
from aiohttp import web
from google.protobuf.duration_pb2 import Duration

from flota.docker_api import local_containers
from flota.docker_api.http import Call, Route, answer
from flota.docker_api.streams import Streaming
from flota.docker_api.translation import container
from flota.rpc.errors import NotFound
from flota.specs.docker_api.values import NEVER, time_of
from flota.specs.task_states import task_name
from flota.v1.tasks_pb2 import StatsRequest, TaskStats

_ALIVE = ("running", "paused")
_INTERVAL = 1


async def stats(call: Call) -> web.StreamResponse:
    """Stream resource usage every second, or send it once with stream=false. `one-shot` omits the previous sample.

    As in Docker, all numbers are 0 for a container that is not running.
    """
    local = await local_containers.find(call, call.name())
    id = container.container_id(local.task)
    idle = shape(TaskStats(name=task_name(local.task)), None, id)
    if call.flag("stream", default=True):
        async with Streaming(call, "application/json") as out:
            await _stream(call, out, id, idle)
        return out.response
    if container.status(local) not in _ALIVE:
        return answer(idle)
    once = call.flag("one-shot")
    before: TaskStats | None = None
    samples = _samples(call, local.task.id, stream=not once)
    try:
        async for sample in samples:
            if not sample.tasks:
                # The container has exited in the meantime.
                break
            if once or before is not None:
                return answer(shape(sample.tasks[0], before, id))
            before = sample.tasks[0]
    finally:
        samples.cancel()
    return answer(idle)


async def _stream(call: Call, out: Streaming, id: str, idle: dict[str, Any]) -> None:
    """Stream samples until the container is removed."""
    before: TaskStats | None = None
    while True:
        try:
            local = await local_containers.find(call, id)
        except NotFound:
            return
        if container.status(local) not in _ALIVE:
            before = None
            await out.line(idle)
            await asyncio.sleep(_INTERVAL)
            continue
        samples = _samples(call, local.task.id, stream=True)
        try:
            async for sample in samples:
                if not sample.tasks:
                    break
                await out.line(shape(sample.tasks[0], before, id))
                before = sample.tasks[0]
        except grpc.aio.AioRpcError as error:
            # These codes mean that the container has exited in the meantime.
            if error.code() not in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND):
                raise
        finally:
            samples.cancel()


def _samples(call: Call, task_id: str, *, stream: bool) -> Any:
    request = StatsRequest(tasks=[task_id], stream=stream, interval=Duration(seconds=_INTERVAL))
    return call.backend.containers.StatsOf(request)


def shape(now: TaskStats, before: TaskStats | None, id: str) -> dict[str, Any]:
    """Format a sample. It includes the previous sample's CPU time, from which clients compute the percentage."""
    return {
        "name": f"/{now.name}",
        "id": id,
        "read": time_of(now, "read_at"),
        "preread": time_of(before, "read_at") if before is not None else NEVER,
        "num_procs": 0,
        "pids_stats": {"current": now.pids} | ({"limit": now.pids_limit} if now.pids_limit else {}),
        "cpu_stats": _cpu(now),
        "precpu_stats": _cpu(before if before is not None else TaskStats()),
        "memory_stats": {
            "usage": now.memory.usage,
            "limit": now.memory.limit,
            "max_usage": now.memory.peak,
            "failcnt": 0,
            # Clients subtract the cache themselves.
            "stats": dict(now.memory.details) | {"inactive_file": max(0, now.memory.usage - now.memory.used)},
        },
        "blkio_stats": _blocks(now),
        "networks": {
            each.name: {
                "rx_bytes": each.received_bytes,
                "rx_packets": each.received_packets,
                "rx_errors": each.received_errors,
                "rx_dropped": each.received_dropped,
                "tx_bytes": each.sent_bytes,
                "tx_packets": each.sent_packets,
                "tx_errors": each.sent_errors,
                "tx_dropped": each.sent_dropped,
            }
            for each in now.networks
        },
        "storage_stats": {},
    }


def _cpu(stats: TaskStats) -> dict[str, Any]:
    cpu = stats.cpu
    return {
        "cpu_usage": {
            "total_usage": cpu.total,
            "usage_in_usermode": cpu.user,
            "usage_in_kernelmode": cpu.system,
        },
        "system_cpu_usage": cpu.machine,
        "online_cpus": cpu.processors,
        "throttling_data": {
            "periods": cpu.periods,
            "throttled_periods": cpu.throttled_periods,
            "throttled_time": cpu.throttled,
        },
    }


def _blocks(stats: TaskStats) -> dict[str, Any]:
    transferred = []
    for each in stats.blocks:
        major, _, minor = each.device.partition(":")
        for what, count in (("read", each.read_bytes), ("write", each.written_bytes)):
            transferred.append({"major": int(major or 0), "minor": int(minor or 0), "op": what, "value": count})
    empty = ("io_serviced_recursive", "io_queue_recursive", "io_service_time_recursive", "io_wait_time_recursive")
    return {"io_service_bytes_recursive": transferred, **dict.fromkeys(empty)}


ROUTES: list[Route] = [("GET", "/containers/{id}/stats", stats)]
