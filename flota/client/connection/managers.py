"""Detects whether a manager has a leader, or is partitioned and can answer only from its own state."""

import asyncio
from collections.abc import Sequence

import grpc.aio

from flota.client.connection.credentials import Credentials
from flota.client.connection.staleness import PROBE
from flota.rpc.channels import managers_channel
from flota.rpc.hung_peers import failing_if_hung
from flota.rpc.staleness import stale_reason
from flota.rpc.trailers import ANSWERED_KEY, has_trailer
from flota.v1.control_pb2 import GetClusterRequest
from flota.v1.control_pb2_grpc import ControlStub

# Timeout in seconds. It allows for an election, unless the managers are slow.
_TIMEOUT = 5.0
_UNREACHABLE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


async def has_leader(channel: grpc.aio.Channel) -> bool | None:
    """Return whether the manager on the channel has a leader, or None if it is unreachable."""
    call = ControlStub(channel).GetCluster(GetClusterRequest(), timeout=_TIMEOUT, metadata=(PROBE,))
    try:
        await call
    except grpc.aio.AioRpcError as error:
        # A refusal means no leader: a partitioned manager rejects users that it does not know, and a demoted one
        # rejects everyone.
        is_unreachable = error.code() in _UNREACHABLE_CODES and not has_trailer(error.trailing_metadata(), ANSWERED_KEY)
        return None if is_unreachable else False
    return not stale_reason(await call.trailing_metadata())


async def with_leader(credentials: Credentials, addresses: Sequence[str]) -> list[str]:
    """Return the addresses (host:port) of the managers that have a leader."""

    async def ask(address: str) -> bool | None:
        async with managers_channel(*credentials, [address]) as channel, failing_if_hung(channel, [address]):
            return await has_leader(channel)

    answers = await asyncio.gather(*map(ask, addresses))
    return [address for address, answer in zip(addresses, answers, strict=True) if answer]
