"""Asks the leader for the current collector of each service whose ended tasks have lines that cannot be delivered.

The node cannot tell this from its own tasks: the service may have moved to other nodes, or may have been removed.
"""

import asyncio

import grpc.aio
import structlog

from flota.base.background import until_any_set
from flota.base.timer_alignment import aligned
from flota.v1.logs_pb2 import GetLogCollectorsRequest
from flota.v1.logs_pb2_grpc import LogBrokerStub
from flota.worker.logs.shipping.shipper import Shipper

_log = structlog.get_logger("logs")
_PERIOD = 5.0
_TIMEOUT = 10.0


async def redirect_backlogs(shipper: Shipper, channel: grpc.aio.Channel, retired: asyncio.Event) -> None:
    """Poll the leader behind `channel` while there are such lines, until cancelled or `retired`."""
    stub = LogBrokerStub(channel)
    await until_any_set(shipper.started, retired)
    while not retired.is_set():
        if names := await shipper.blocked_services():
            try:
                answer = await stub.GetLogCollectors(GetLogCollectorsRequest(service_names=names), timeout=_TIMEOUT)
            except grpc.aio.AioRpcError as error:
                _log.debug("cannot get the current log collectors", reason=error.details())
            else:
                await shipper.redirect(answer.collectors)
        await until_any_set(retired, limit=aligned(_PERIOD))
