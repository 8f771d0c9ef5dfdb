"""The Agent service: the worker's API for the daemon and users of this machine (proto/flota/v1/local.proto)."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

from flota.base import conditions
from flota.overlay.kernel.node_ranges import read_ranges
from flota.v1.checks_pb2 import CheckNodeRequest, CheckNodeResponse
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.local_pb2 import (
    AgentStatusRequest,
    AgentStatusResponse,
    GetDiskUsageRequest,
    GetDiskUsageResponse,
    HandOverRequest,
    HandOverResponse,
    ListLocalTasksRequest,
    ListLocalTasksResponse,
    RemoveAllTasksRequest,
    RemoveAllTasksResponse,
    SetDaemonConditionsRequest,
    SetDaemonConditionsResponse,
    WatchSessionRequest,
)
from flota.v1.local_pb2_grpc import AgentServicer
from flota.worker.agent.membership import SessionMessages
from flota.worker.building.builder import Builder
from flota.worker.building.calls import BuildCalls
from flota.worker.cluster.current_swarm import CurrentSwarm
from flota.worker.cluster.handover import TIMEOUT, Handover
from flota.worker.disk.usage_scan import Survey
from flota.worker.engine_events import RecordEvent
from flota.worker.images.calls import ImageCalls
from flota.worker.images.store import ImageStore
from flota.worker.local_api.local_tasks import LocalTasks
from flota.worker.logs import TaskLog
from flota.worker.logs.archive import Archive
from flota.worker.logs.calls import LogCalls
from flota.worker.runtime.runtime import Runtime
from flota.worker.volumes.calls import VolumeCalls
from flota.worker.volumes.store import Volumes


@dataclass(kw_only=True, eq=False)
class Agent(ImageCalls, BuildCalls, VolumeCalls, LogCalls, AgentServicer):
    """The servicer. The calls about images, builds, volumes and logs are in the packages of those subjects."""

    image_store: ImageStore
    builder: Builder
    volumes: Volumes
    log_archive: Archive
    live_logs: Callable[[], Iterable[TaskLog]]
    record_event: RecordEvent
    runtime: Runtime
    tasks: LocalTasks
    swarm: CurrentSwarm
    session_messages: SessionMessages
    disk_survey: Survey
    handover: Handover
    # Takes `kill` and `force`, and returns the number of removed tasks.
    remove_all: Callable[[bool, bool], Awaitable[int]]

    async def Status(self, request: AgentStatusRequest, context: Any) -> AgentStatusResponse:
        """Never fails."""
        status = self.swarm.status()
        status.runtime, status.runtime_version = self.runtime.name, self.runtime.version
        status.containers_running = self.tasks.running
        status.images = len(self.image_store)
        if request.with_address_ranges:
            status.address_ranges.extend(await asyncio.to_thread(read_ranges))
        return status

    async def SetDaemonConditions(
        self, request: SetDaemonConditionsRequest, context: Any
    ) -> SetDaemonConditionsResponse:
        """Never fails."""
        conditions.set_of_daemon(request.conditions)
        return SetDaemonConditionsResponse()

    async def CheckNode(self, request: CheckNodeRequest, context: Any) -> CheckNodeResponse:
        """Raises FlotaError."""
        return await self.swarm.check_node()

    async def GetDiskUsage(self, request: GetDiskUsageRequest, context: Any) -> GetDiskUsageResponse:
        """Raises OSError."""
        usage = await self.disk_survey.usage()
        usage.images = self.image_store.layers_size
        usage.build_cache = await self.builder.cache_size()
        return usage

    async def ListTasks(self, request: ListLocalTasksRequest, context: Any) -> ListLocalTasksResponse:
        """Never fails; empty on a machine in no cluster."""
        tasks = self.tasks.shown(request.container)
        return ListLocalTasksResponse(tasks=tasks, containers=self.tasks.containers(tasks))

    async def WatchSession(self, request: WatchSessionRequest, context: Any) -> AsyncIterator[SessionMessage]:
        """Stream the latest session message and each new one until cancelled. Sends nothing outside a cluster."""
        async for message in self.session_messages.all():
            yield message

    async def RemoveAllTasks(self, request: RemoveAllTasksRequest, context: Any) -> RemoveAllTasksResponse:
        """Return when all tasks are removed, except hung ones. Raises FailedPrecondition."""
        return RemoveAllTasksResponse(tasks=await self.remove_all(request.kill, request.force))

    async def HandOver(self, request: HandOverRequest, context: Any) -> HandOverResponse:
        """Drain the node and return when no container runs. With `cancel`, undo the drain and return at once."""
        if request.cancel:
            self.handover.cancel()
            return HandOverResponse()
        timeout_seconds = request.patience.ToNanoseconds() / 1e9 if request.HasField("patience") else TIMEOUT
        containers, stopped_here = await self.handover.begin(timeout_seconds)
        return HandOverResponse(containers=containers, stopped_here=stopped_here)
