"""The event loop drains gRPC's completion queue in one iteration."""

import asyncio
import socket
from functools import partial
from pathlib import Path

import grpc
import grpc.aio
import pytest

from flota.rpc.grpc_workarounds import draining_loop
from flota.rpc.grpc_workarounds.draining_loop import DrainingLoop


class Queue:
    """A model of gRPC's completion queue: each byte on the socket is one completion."""

    def __init__(self) -> None:
        self.mine, self.its = socket.socketpair()
        self.mine.setblocking(False)
        self.rounds: list[int] = []

    def _handle_events(self, loop: asyncio.AbstractEventLoop) -> None:
        self.mine.recv(1)
        self.rounds[-1] += 1


async def _rounds() -> list[int]:
    """Queue 100 completions and return how many are handled in each of three loop iterations."""
    queue = Queue()
    loop = asyncio.get_running_loop()
    loop.add_reader(queue.mine, partial(queue._handle_events, loop))
    queue.its.send(b"1" * 100)
    for _ in range(3):
        queue.rounds.append(0)
        await asyncio.sleep(0)
    loop.remove_reader(queue.mine)
    queue.mine.close()
    queue.its.close()
    return queue.rounds


def test_all_completions_are_handled_in_one_iteration() -> None:
    with asyncio.Runner(loop_factory=DrainingLoop) as runner:
        assert 100 in runner.run(_rounds())


def test_grpcs_reader_is_recognised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    drained: list[socket.socket] = []
    drain = draining_loop._drain
    monkeypatch.setattr(draining_loop, "_drain", lambda fd, *args: (drained.append(fd), drain(fd, *args)))

    async def serve() -> None:
        server = grpc.aio.server()
        server.add_insecure_port(f"unix://{tmp_path}/socket")
        await server.start()
        async with grpc.aio.insecure_channel(f"unix://{tmp_path}/socket") as channel:
            with pytest.raises(grpc.aio.AioRpcError, match="Method not found"):
                await channel.unary_unary("/any")(b"")
        await server.stop(0)

    with asyncio.Runner(loop_factory=DrainingLoop) as runner:
        runner.run(serve())
    assert drained
