"""Counts the iterations that a busy event loop needs to answer many calls at once."""

import asyncio
import time

import grpc.aio

CALLS = 200


def iterations_for_calls(make_server, make_loop):
    with asyncio.Runner(loop_factory=make_loop) as runner:
        return runner.run(asyncio.wait_for(_count(make_server), 60))


async def _count(make_server):
    async def answer(request: bytes, context: object) -> bytes:
        return request

    server = make_server()
    server.add_registered_method_handlers("a.B", {"C": grpc.unary_unary_rpc_method_handler(answer)})
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        await channel.channel_ready()
        calls = asyncio.gather(*(channel.unary_unary("/a.B/C")(b"x") for _ in range(CALLS)))
        iterations = 0
        while not calls.done():
            # Simulate a busy event loop. gRPC's own threads keep running meanwhile.
            time.sleep(0.001)  # noqa: ASYNC251
            await asyncio.sleep(0)
            iterations += 1
        assert await calls == [b"x"] * CALLS
    await server.stop(None)
    return iterations
