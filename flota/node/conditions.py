"""Forwards the daemon's and manager's health conditions to the worker, which reports them to the leader."""

import asyncio

import grpc.aio
import structlog

from flota.base import conditions
from flota.node.supervisor import Child
from flota.rpc.calls import reply
from flota.rpc.errors import FlotaError
from flota.v1.local_pb2 import ListConditionsRequest, SetDaemonConditionsRequest
from flota.v1.local_pb2_grpc import AgentStub, ManagerHereStub
from flota.v1.objects_pb2 import NodeCondition

_log = structlog.get_logger("daemon")
_POLL_INTERVAL = 5.0
_TIMEOUT = 10.0


async def forward_conditions(worker: Child, manager: Child) -> None:
    """Send the conditions whenever they change, and again to each new worker process. Runs until cancelled."""
    known_to: grpc.aio.Channel | None = None
    sent = SetDaemonConditionsRequest()
    of_manager: list[NodeCondition] = []
    while True:
        of_manager = await _conditions_of(manager, of_manager)
        channel = await worker.until_ready()
        if channel is not known_to:
            known_to, sent = channel, SetDaemonConditionsRequest()
        request = SetDaemonConditionsRequest(conditions=conditions.limited([*conditions.listed(), *of_manager]))
        if request != sent:
            try:
                await reply(AgentStub(channel).SetDaemonConditions(request, timeout=_TIMEOUT))
                sent = request
            except FlotaError as error:
                _log.debug("cannot pass the daemon's conditions to the worker", reason=str(error))
        await asyncio.sleep(_POLL_INTERVAL)


async def _conditions_of(manager: Child, known: list[NodeCondition]) -> list[NodeCondition]:
    """Return the manager process's conditions, or the `known` ones if it does not answer."""
    if not manager.wanted:
        return []
    try:
        call = ManagerHereStub(manager.channel).ListConditions(ListConditionsRequest(), timeout=_TIMEOUT)
        return list((await reply(call)).conditions)
    except FlotaError as error:
        _log.debug("cannot get the conditions of the manager process", reason=str(error))
        return known
