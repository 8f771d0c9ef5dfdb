"""Size limits for remote requests, over real TLS on loopback. Client and server share one memory limit."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

from flota.rpc.auth.tokens import joiner_certificate
from flota.rpc.channels import join_channel, node_channel
from flota.rpc.servers import node_server
from flota.v1 import raft_pb2, raft_pb2_grpc, tasks_pb2, tasks_pb2_grpc
from flota.v1.control_pb2 import GetNodeRequest
from tests.addresses import free_address
from tests.bounded import bounded
from tests.unit.rpc.servers import MANAGER, WORKER, ClusterPki, add_all, status_of

REFUSED, TOO_LARGE = grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.RESOURCE_EXHAUSTED
# An empty message in a repeated field: two bytes on the wire, about sixty in memory.
EMPTY = b"\x0a\x00"
LONG_NAME = GetNodeRequest(node_id="é" * 5000).SerializeToString()


class Raft(raft_pb2_grpc.RaftTransportServicer):
    async def Check(self, request: Any, context: Any) -> raft_pb2.RaftCheckResponse:
        return raft_pb2.RaftCheckResponse()


class NodeCalls(tasks_pb2_grpc.NodeCallsServicer):
    async def Answer(self, requests: Any, context: Any) -> AsyncIterator[tasks_pb2.QuestionMessage]:
        async for _ in requests:
            yield tasks_pb2.QuestionMessage()


@asynccontextmanager
async def serving(cluster: ClusterPki) -> AsyncIterator[str]:
    server = node_server(cluster.identity("leader", MANAGER), lambda: cluster.trust, address := free_address())
    add_all(server)
    raft_pb2_grpc.add_RaftTransportServicer_to_server(Raft(), server)
    tasks_pb2_grpc.add_NodeCallsServicer_to_server(NodeCalls(), server)
    await server.start()
    try:
        yield address
    finally:
        await server.stop(0)


def of_size(size: int) -> bytes:
    """Return a message of exactly `size` bytes: one bytes field with the unused number 15."""
    head = b"\x7a" + bytes(((size - 5) >> shift & 0x7F) | (0x80 if shift < 21 else 0) for shift in (0, 7, 14, 21))
    return head + bytes(size - len(head))


@bounded(mebibytes=300)
async def test_requests_are_limited_to_4_mib_and_not_decoded_before_authorization(tmp_path: Path) -> None:
    """Decoding such a 16 MiB request takes 464 MiB of memory."""
    cluster = ClusterPki(tmp_path)
    many = EMPTY * (8 << 20)
    get, update = "/flota.v1.Control/GetNode", "/flota.v1.Dispatcher/Heartbeat"
    async with serving(cluster) as address:
        for name, role, method, request, code, words in (
            ("w1", WORKER, get, many, REFUSED, f"a worker may not call {get}"),
            ("w1", WORKER, update, EMPTY * ((2 << 20) + 1), TOO_LARGE, "4194306 bytes: 4194304 are allowed"),
            ("m2", MANAGER, get, of_size(4 << 20), grpc.StatusCode.NOT_FOUND, "not found"),
            ("m2", MANAGER, get, of_size((4 << 20) + 1), TOO_LARGE, "4194305 bytes: 4194304 are allowed"),
            # An error that quotes a long request must still fit into a status.
            ("m2", MANAGER, get, LONG_NAME, grpc.StatusCode.NOT_FOUND, "not found"),
            ("m2", MANAGER, get, b"\xff", grpc.StatusCode.INVALID_ARGUMENT, f"a request to {get} cannot be read"),
        ):
            async with node_channel(cluster.identity(name, role), address) as channel:
                status, said = await status_of(channel.unary_unary(method)(request))
                assert (status, said[-len(words) :]) == (code, words), said
        async with join_channel(cluster.root_pem, *joiner_certificate(cluster.worker_token), address) as channel:
            status, said = await status_of(channel.unary_unary(update)(many))
            assert (status, said) == (REFUSED, f"a joiner may not call {update}"), said


@pytest.mark.slow
@bounded(mebibytes=400)
async def test_raft_messages_and_node_answers_are_limited_to_16_mib(tmp_path: Path) -> None:
    cluster = ClusterPki(tmp_path)
    async with serving(cluster) as address, node_channel(cluster.identity("m2", MANAGER), address) as channel:
        check = channel.unary_unary("/flota.v1.RaftTransport/Check")
        answer = channel.stream_stream("/flota.v1.NodeCalls/Answer")
        assert await check(of_size(16 << 20)) == b""
        assert [one async for one in answer(iter([of_size(16 << 20)]))] == [b""]
        # gRPC itself refuses a larger message, before the caller is authorized.
        for call in (check(of_size((16 << 20) + 1)), answer(iter([of_size((16 << 20) + 1)])).read()):
            code, said = await status_of(call)
            assert (code, "larger than max" in said) == (TOO_LARGE, True), said
