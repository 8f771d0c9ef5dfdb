"""Passes the daemon's conditions to the worker, which has the session with the managers."""

import asyncio

import grpc.aio
import structlog

from flota.base import conditions
from flota.node.supervisor import Child
from flota.rpc.calls import reply
from flota.rpc.errors import FlotaError
from flota.v1.local_pb2 import SetDaemonConditionsRequest
from flota.v1.local_pb2_grpc import AgentStub

_log = structlog.get_logger("daemon")
_POLL_INTERVAL = 5.0
_TIMEOUT = 10.0


async def forward_conditions(worker: Child) -> None:
    """Send the conditions whenever they change, and again to each new worker process. Runs until cancelled."""
    known_to: grpc.aio.Channel | None = None
    sent = SetDaemonConditionsRequest()
    while True:
        channel = await worker.until_ready()
        if channel is not known_to:
            known_to, sent = channel, SetDaemonConditionsRequest()
        request = SetDaemonConditionsRequest(conditions=conditions.listed())
        if request != sent:
            try:
                await reply(AgentStub(channel).SetDaemonConditions(request, timeout=_TIMEOUT))
                sent = request
            except FlotaError as error:
                _log.debug("cannot pass the daemon's conditions to the worker", reason=str(error))
        await asyncio.sleep(_POLL_INTERVAL)
