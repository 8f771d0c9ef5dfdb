"""Names the service or container behind a request on the local socket, for the audit log. It never refuses a request.

The kernel gives the client's process ID, and the path of that process's cgroup contains the ID of its task. Calls to
the managers carry the name. Calls that this node serves itself are reported to the managers afterwards.
"""

import asyncio
import re
import socket
import struct
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any

import grpc.aio
import structlog
from aiohttp import web

from flota.docker_api.backend import Backend
from flota.docker_api.remote_users import NAMED_BY_START, subject_of
from flota.rpc.address_race import as_connected
from flota.rpc.auth.identity import Identity
from flota.rpc.auth.rights import RECORDED_HERE
from flota.rpc.channels import node_channel
from flota.rpc.forward import WORKLOAD_KEY, wrapped
from flota.specs.ids import ID_LENGTH
from flota.v1.audit_pb2 import ReportCallRequest
from flota.v1.audit_pb2_grpc import AuditStub
from flota.v1.containers_pb2 import ListContainersRequest
from flota.v1.local_pb2 import InfoRequest, ListLocalTasksRequest

_log = structlog.get_logger("gateway")
_TASK_ID = re.compile(rf"/([0-9a-z]{{{ID_LENGTH}}}|[0-9a-f]{{64}})(?=[/\n])")
# struct ucred of unix(7): pid, uid, gid.
_UCRED = struct.Struct("iII")
# Seconds after which a call that still runs, such as a shell, is reported as successful.
_RESULT_TIMEOUT = 1.0
_CALL_TIMEOUT = 10.0
# Seconds before each attempt to report a call.
_BACKOFFS = (0, 1, 4, 15, 40)


def _task_ids(process: int | str) -> list[str]:
    """The parts of a process's cgroup paths that look like task IDs, outermost first."""
    try:
        return _TASK_ID.findall(Path(f"/proc/{process}/cgroup").read_text(errors="replace"))
    except OSError:
        return []


class Workloads:
    """Identifies local clients. `identity` is the directory of the node's identity, which may not exist."""

    def __init__(self, own: Backend, identity: Path) -> None:
        self._own, self._identity = own, identity
        # The node itself may be a container.
        self._own_ids = _task_ids("self")
        self._names: dict[str, str] = {}

    async def of(self, request: web.Request) -> Backend | None:
        """Return a backend that names the client, or None if the client is in no container."""
        if (connection := request.get_extra_info("socket")) is None:
            raise ConnectionResetError
        pid, _, _ = _UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
        if not (task_id := next((id for id in _task_ids(pid) if id not in self._own_ids), "")):
            return None
        if task_id not in self._names:
            with suppress(grpc.aio.AioRpcError):
                self._names = await self._list_names()
        return _WorkloadBackend(self._own, self._names.get(task_id, f"container {task_id[:12]}"), self._identity)

    async def _list_names(self) -> dict[str, str]:
        tasks = (await self._own.agent.ListTasks(ListLocalTasksRequest(), timeout=_CALL_TIMEOUT)).tasks
        standalone = await self._own.containers.ListContainers(ListContainersRequest(), timeout=_CALL_TIMEOUT)
        return {
            task.id: f"{'service' if task.service_id else 'container'} {task.service_annotations.name}"
            for task in (*tasks, *(container.task for container in standalone.containers))
        }


class _WorkloadBackend(Backend):
    """Makes its calls on the channel of `own`, in the name of a workload."""

    def __init__(self, own: Backend, workload: str, identity: Path) -> None:
        super().__init__(own.host, wrapped(own.channel, self._call))
        self.image_warnings = own.image_warnings
        self._own, self._workload, self._identity = own, workload, identity

    def keep(self, work: Coroutine[Any, Any, None], name: str) -> None:
        self._own.keep(work, name)

    def _call(self, path: str, begin: Callable[..., Any], request: Any = None, metadata: Any = (), **more: Any) -> Any:
        metadata = (*(metadata or ()), (WORKLOAD_KEY, self._workload))
        if path not in RECORDED_HERE:
            return begin(request, metadata=metadata, **more)
        report = ReportCallRequest(workload=self._workload, method=path, subject=subject_of(request))
        call = begin(_noting_subject(request, report) if path in NAMED_BY_START else request, metadata=metadata, **more)
        self.keep(self._report(call, report), "an audit record")
        return call

    async def _report(self, call: Any, report: ReportCallRequest) -> None:
        with suppress(TimeoutError):
            # Without the shield, the timeout would cancel the call.
            code = await asyncio.wait_for(asyncio.shield(call.code()), _RESULT_TIMEOUT)
            if code not in (grpc.StatusCode.OK, grpc.StatusCode.CANCELLED):
                report.error = await call.details() or "failed"
        _log.info(
            "a container has called Docker's API", who=report.workload, call=report.method, subject=report.subject
        )
        for backoff in _BACKOFFS:
            await asyncio.sleep(backoff)
            with suppress(grpc.aio.AioRpcError, OSError, ValueError):
                if await self._deliver(report):
                    return
        _log.warning("a call is missing in the audit log", who=report.workload, call=report.method)

    async def _deliver(self, report: ReportCallRequest) -> bool:
        """Send the report to one manager. Return False if it is worth another attempt."""
        managers = (await self._own.local.Info(InfoRequest(), timeout=_CALL_TIMEOUT)).managers
        addresses = [manager.address for manager in managers]
        channels = as_connected(addresses, lambda address: node_channel(Identity(self._identity), address))
        async with aclosing(channels):
            async for _, channel in channels:
                try:
                    await AuditStub(channel).ReportCall(report, timeout=_CALL_TIMEOUT)
                except grpc.aio.AioRpcError:
                    continue
                return True
        return not managers


async def _noting_subject(requests: AsyncIterator[Any], report: ReportCallRequest) -> AsyncIterator[Any]:
    async for request in requests:
        report.subject = report.subject or subject_of(getattr(request, "start", request))
        yield request
