"""One worker's stream of heartbeats, task statuses and confirmations. Each report is answered like a separate RPC.

A heartbeat never waits for a commit, because status reports are answered asynchronously once they are stored. If a
worker sends a third status report before the first is answered, reading pauses until it is.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable

from google.protobuf.duration_pb2 import Duration

from flota.base.background import cancel
from flota.manager.clocks.clock import timestamp
from flota.rpc.errors import FlotaError, InvalidArgument, status_of
from flota.v1.dispatcher_pb2 import (
    ConfirmAssignmentsRequest,
    HeartbeatRequest,
    HeartbeatResponse,
    ReportAnswer,
    UpdateTaskStatusRequest,
    WorkerReport,
)

# The maximum number of uncommitted status reports per worker.
_UNANSWERED = 2

# Every answer to a heartbeat lists them, so a longer list is left out.
_MAX_ABSENT_NODES = 16


class ReportStream:
    """`answers` is the response stream.

    An error from a handler becomes that report's answer, and the stream continues.
    """

    def __init__(
        self,
        heartbeat: Callable[[HeartbeatRequest], HeartbeatResponse],
        confirm: Callable[[ConfirmAssignmentsRequest], None],
        update: Callable[[UpdateTaskStatusRequest], Awaitable[None]],
    ) -> None:
        self._heartbeat, self._confirm, self._update = heartbeat, confirm, update
        self._answers: deque[ReportAnswer] = deque()
        self._changed = asyncio.Event()
        self._updating: deque[asyncio.Task[None]] = deque()

    async def answers(self, reports: AsyncIterator[WorkerReport]) -> AsyncIterator[ReportAnswer]:
        """Runs until the worker ends the stream."""
        reading = asyncio.create_task(self._read(reports), name="reports of a worker")
        reading.add_done_callback(lambda _: self._changed.set())
        try:
            while not reading.done() or self._answers:
                if self._answers:
                    yield self._answers.popleft()
                else:
                    await self._changed.wait()
                    self._changed.clear()
            reading.result()
        finally:
            await cancel(reading, *self._updating)

    async def _read(self, reports: AsyncIterator[WorkerReport]) -> None:
        async for report in reports:
            kind = report.WhichOneof("report")
            if kind == "status":
                if len(self._updating) == _UNANSWERED:
                    await self._updating.popleft()
                self._updating.append(asyncio.create_task(self._take_status(report), name="task status of a worker"))
                continue
            answer = ReportAnswer(number=report.number)
            try:
                if kind == "heartbeat":
                    answer.heartbeat.CopyFrom(self._heartbeat(report.heartbeat))
                elif kind == "confirmation":
                    self._confirm(report.confirmation)
                else:
                    raise InvalidArgument(f"report {report.number} is empty, or of a newer release than this manager")
            except FlotaError as error:
                answer.code, answer.message = status_of(error)
            self._say(answer)

    async def _take_status(self, report: WorkerReport) -> None:
        answer = ReportAnswer(number=report.number)
        try:
            await self._update(report.status)
        except FlotaError as error:
            answer.code, answer.message = status_of(error)
        self._say(answer)

    def ask_for_heartbeat(self) -> None:
        """End a pause of the worker's heartbeats."""
        self._say(ReportAnswer(wants_heartbeat=True))

    def _say(self, answer: ReportAnswer) -> None:
        self._answers.append(answer)
        self._changed.set()


def heartbeat_response(period: float, now: float, absent_nodes: list[str] | None = None) -> HeartbeatResponse:
    """`period` is the time until the next heartbeat is due, and `now` the leader's clock, both in seconds."""
    response = HeartbeatResponse(
        period=Duration(seconds=int(period), nanos=int(period % 1 * 1e9)), leader_time=timestamp(now)
    )
    if absent_nodes is not None and len(absent_nodes) <= _MAX_ABSENT_NODES:
        response.absent_nodes.SetInParent()
        response.absent_nodes.ids.extend(absent_nodes)
    return response
