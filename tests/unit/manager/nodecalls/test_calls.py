"""The leader's calls to a node that reopens its ListenCalls stream."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from flota.v1.tasks_pb2 import AnswerMessage, ListenCallsRequest
from flota.v1.tasks_pb2_grpc import NodeCallsStub
from tests.unit.manager.dispatcher.swarm import TIMEOUT, DispatcherSwarm


async def only(request: bytes) -> AsyncIterator[bytes]:
    yield request


async def test_a_new_listen_stream_receives_only_the_unanswered_calls(tmp_path: Path) -> None:
    async with DispatcherSwarm(tmp_path).serving() as swarm, asyncio.timeout(TIMEOUT):
        stub: Any = NodeCallsStub((await swarm.node("w1")).channel)
        former = stub.ListenCalls(ListenCallsRequest())
        answers = swarm.node_calls.call("w1", "/flota.v1.Tasks/Top", only(b"question"))
        asking = asyncio.ensure_future(anext(answers))
        told = await former.read()
        # The node does not answer, as if it were not authorized on the first connection.
        listening = stub.ListenCalls(ListenCallsRequest())
        assert await listening.read() == told
        answer, late = stub.Answer(), stub.Answer()
        await answer.write(AnswerMessage(call_id=told.id))
        assert (await answer.read()).request == b"question"
        await late.write(AnswerMessage(call_id=told.id))
        with pytest.raises(grpc.aio.AioRpcError, match="the call that this answer belongs to has ended"):
            await late.read()
        await answer.write(AnswerMessage(response=b"answer"))
        assert await asking == b"answer"
        # A call that the node has started to answer is not announced again.
        third, another = stub.ListenCalls(ListenCallsRequest()), swarm.node_calls.call("w1", "/x", only(b""))
        await third.wait_for_connection()
        waiting = asyncio.ensure_future(anext(another))
        assert (await third.read()).method == "/x"
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        for one in (answers, another):
            await one.aclose()
