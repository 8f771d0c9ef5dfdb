"""A client that is refused while it is still sending receives the reason."""

import grpc
import grpc.aio
import pytest

from flota.rpc import channels

REFUSALS = 30


@pytest.fixture
async def channel(tmp_path):
    async def refuse(requests, context):
        async for _ in requests:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "the disk is full")

    async def refuse_all(requests, context):
        await refuse(requests, context)
        yield b""

    handlers = {
        "One": grpc.stream_unary_rpc_method_handler(refuse),
        "Many": grpc.stream_stream_rpc_method_handler(refuse_all),
    }
    server = grpc.aio.server()
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Refusing", handlers)])
    server.add_insecure_port(f"unix:{tmp_path}/socket")
    await server.start()
    try:
        async with channels.local_channel(f"unix:{tmp_path}/socket") as made:
            yield made
    finally:
        await server.stop(0)


async def many():
    for _ in range(50):
        yield bytes(10_000)


async def test_the_reason_of_a_refusal_is_not_replaced(channel):
    for _ in range(REFUSALS):
        with pytest.raises(grpc.aio.AioRpcError, match="the disk is full"):
            await channel.stream_unary("/Refusing/One")(many())
        with pytest.raises(grpc.aio.AioRpcError, match="the disk is full"):
            async for _ in channel.stream_stream("/Refusing/Many")(many()):
                pass
