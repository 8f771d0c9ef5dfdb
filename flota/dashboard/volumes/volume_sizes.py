"""Volume sizes. A node must scan all its volumes to report them, so nodes are polled only while a page shows sizes."""

import asyncio
import math
import time

import grpc
from aiohttp import web

from flota.dashboard.rendering.actions import Job, Jobs
from flota.dashboard.rendering.charts import size
from flota.dashboard.state.cluster import Watched
from flota.v1.disks_pb2 import NodeDiskRequest
from flota.v1.types_pb2 import NodeState

_FRESH_SECONDS = 60.0
_CALL_SECONDS = 60.0
_AT_ONCE = 8
_JOB = "volume sizes"


class VolumeSizes:
    """Caches the volume sizes that each node last reported."""

    def __init__(self, cluster: Watched, jobs: Jobs) -> None:
        self._cluster, self._jobs = cluster, jobs
        self._sizes: dict[str, dict[str, str]] = {}
        self._asked = -math.inf

    def of(self, name: str, node_id: str) -> str:
        """Return the volume's formatted size, or "" if it is unknown."""
        return self._sizes.get(node_id, {}).get(name, "")

    def refresh(self) -> None:
        """Refresh the sizes in the background if they are stale."""
        job = self._jobs.of(_JOB)
        if time.monotonic() - self._asked >= _FRESH_SECONDS and not (job is not None and job.running):
            self._asked = time.monotonic()
            self._jobs.start(_JOB, self._measure, self._cluster.touch)

    async def _measure(self, job: Job) -> None:
        cluster, turns = self._cluster, asyncio.Semaphore(_AT_ONCE)
        ready = (node for node in cluster.tables.nodes.values() if node.status.state == NodeState.NODE_STATE_READY)
        self._sizes = {node.id: self._sizes.get(node.id, {}) for node in ready if node.description.volumes}

        async def ask(node_id: str) -> None:
            async with turns:
                try:
                    call = cluster.session.disks.GetDiskUsage(NodeDiskRequest(node_id=node_id), timeout=_CALL_SECONDS)
                    items = list((await call).items)
                except grpc.aio.AioRpcError:
                    items = []
            self._sizes[node_id] = {one.volume: f"{'over ' * one.incomplete}{size(one.bytes)}" for one in items}
            cluster.touch()

        await asyncio.gather(*map(ask, self._sizes))


SIZES = web.AppKey("volume sizes", VolumeSizes)
