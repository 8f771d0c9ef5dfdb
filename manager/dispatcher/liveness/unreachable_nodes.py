"""Each manager watches the connections of its workers, and reports unreachable ones to the leader.

In a big cluster heartbeats are rare, as the leader has to process each. The kernel's idle time of a connection
(base/traffic/idle_times.py) reveals a machine that lost power long before its heartbeats time out. The leader decides
the node's state (dispatcher/liveness/presence.py).
"""

import asyncio
import time
from collections.abc import Awaitable, Callable

import grpc.aio
import structlog

from flota.base.traffic.idle_times import IdleTimes
from flota.rpc.errors import FlotaError, error_from
from flota.v1.dispatcher_pb2 import TellSilentNodesRequest
from flota.v1.dispatcher_pb2_grpc import DispatcherStub

_log = structlog.get_logger("manager")
# A connection is reported once it has been idle for this many seconds. A worker pings every 1.5 s.
_MIN_REPORTED_IDLE_TIME = 2.0
# A gap of this many seconds between polls means that this process was stalled, and has unread data in its sockets.
_STALL_THRESHOLD = 2.0
_LIMIT = 2.0


class UnreachableNodes:
    """Reports idle worker connections. The server (OpenStreams) calls `poll`, and `run` sends the reports."""

    def __init__(
        self, leader: Callable[[], Awaitable[grpc.aio.Channel | None]], here: Callable[[str, float], None]
    ) -> None:
        """`leader` returns a channel to the leader, or None if this manager leads. Reports then go to `here`."""
        self._leader, self._here = leader, here
        self._idle_times = IdleTimes()
        self._unreachable: dict[str, float] = {}
        self._changed = asyncio.Event()
        self._polled = self._awake = time.monotonic()

    def poll(self, node_id: str, end_of_connection: str) -> None:
        """Check the idle time of the node's connection."""
        now = time.monotonic()
        if now - self._polled > _STALL_THRESHOLD:
            self._awake = now
        self._polled = now
        seconds = min(self._idle_times.seconds(end_of_connection), now - self._awake)
        if seconds >= _MIN_REPORTED_IDLE_TIME:
            self._unreachable[node_id] = seconds
            self._changed.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            unreachable, self._unreachable = self._unreachable, {}
            try:
                await self._tell(unreachable)
            except FlotaError as error:
                # Nodes that stay idle are reported again after the next poll.
                _log.info("cannot report unreachable nodes to the leader", nodes=len(unreachable), reason=str(error))

    async def _tell(self, unreachable: dict[str, float]) -> None:
        channel = await self._leader()
        if channel is None:
            for node_id, seconds in unreachable.items():
                self._here(node_id, seconds)
            return
        request = TellSilentNodesRequest()
        for node_id, seconds in unreachable.items():
            request.nodes.add(node_id=node_id).silent.FromMilliseconds(int(seconds * 1e3))
        try:
            await DispatcherStub(channel).TellSilentNodes(request, timeout=_LIMIT)
        except grpc.aio.AioRpcError as error:
            raise error_from(error) from None
