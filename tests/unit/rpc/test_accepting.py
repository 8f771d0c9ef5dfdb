"""A busy manager accepts the streams of many workers at a time."""

import asyncio
import gc
from weakref import WeakSet

import grpc.aio
import pytest

from flota.rpc.grpc_workarounds import accepting
from flota.rpc.grpc_workarounds.draining_loop import DrainingLoop
from tests.unit.rpc.busy_loop import CALLS, iterations_for_calls


class Echo(grpc.aio.ServerInterceptor):
    """An interceptor that counts calls."""

    passed = 0

    async def intercept_service(self, continuation, details):
        Echo.passed += 1
        return await continuation(details)


def test_several_calls_are_accepted_per_loop_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accepting, "_STREAMS", frozenset({"/a.B/C"}))
    Echo.passed = 0
    assert iterations_for_calls(lambda: accepting.AcceptingServer([Echo()], []), DrainingLoop) < CALLS
    assert Echo.passed == CALLS


async def test_failed_calls_are_garbage_collected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accepting, "_STREAMS", frozenset({"/a.B/C"}))
    held: WeakSet[asyncio.Event] = WeakSet()

    async def refuse(request: bytes, context: grpc.aio.ServicerContext) -> None:
        state = asyncio.Event()
        held.add(state)
        await context.abort(grpc.StatusCode.UNAVAILABLE, "the leader has changed")

    server = accepting.AcceptingServer([Echo()], [])
    server.add_registered_method_handlers("a.B", {"C": grpc.unary_unary_rpc_method_handler(refuse)})
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            for _ in range(20):
                with pytest.raises(grpc.aio.AioRpcError, match="the leader has changed"):
                    await channel.unary_unary("/a.B/C")(b"x", timeout=60)
        gc.collect()
        # gRPC's own loop keeps its last call, and the handlers of the newest ones may still be ending.
        assert len(held) <= 4
    finally:
        await server.stop(None)
