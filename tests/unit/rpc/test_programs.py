"""Starting child processes while gRPC streams are busy."""

import subprocess
import sys

import pytest

# The script runs in a separate process, because gRPC reads its settings on import.
SCRIPT = """
import asyncio

from flota.rpc.grpc_workarounds.draining_loop import DrainingLoop  # before gRPC, as in the daemon
import grpc.aio

PROGRAMS, STREAMS = 200, 6


async def main():
    async def answer(messages, context):
        async for message in messages:
            yield message

    server = grpc.aio.server()
    method = grpc.stream_stream_rpc_method_handler(answer)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Echo", {"Echo": method}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()

    async def talk():
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", [("grpc.use_local_subchannel_pool", 1)]) as channel:
            call = channel.stream_stream("/test.Echo/Echo")()
            while True:
                await call.write(b"x")
                await call.read()

    async def start():
        program = await asyncio.create_subprocess_exec("/bin/true")
        return await program.wait()

    talks = [asyncio.create_task(talk()) for _ in range(STREAMS)]
    ends = [await start() for _ in range(PROGRAMS)]
    for one in talks:
        one.cancel()
    await asyncio.gather(*talks, return_exceptions=True)
    await server.stop(0)
    print(sorted(set(ends)))


with asyncio.Runner(loop_factory=DrainingLoop) as runner:
    runner.run(main())
"""


@pytest.mark.slow
def test_no_child_process_aborts_while_grpc_is_busy() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=100, check=False)
    assert (done.stdout, done.returncode) == ("[0]\n", 0), done.stderr[-2000:]
