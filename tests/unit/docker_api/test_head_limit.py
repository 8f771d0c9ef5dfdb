"""A remote client cannot make the server hold much more than Docker's megabyte of headers."""

import asyncio
import socket
from contextlib import suppress

import pytest
from aiohttp import web

from flota.docker_api.head_limit import MAX_HEAD_BYTES, with_head_limit

MIB = 1 << 20
START = b"POST / HTTP/1.1\r\nHost: docker\r\n"
LAST = START + b"Connection: close\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"


def headers(count: int, size: int) -> bytes:
    return b"".join(b"X-%d: %b\r\n" % (number, b"x" * size) for number in range(count))


def with_body(head: bytes, size: int) -> bytes:
    return head + b"Content-Length: %d\r\n\r\n" % size + b"x" * size


async def handle(request: web.BaseRequest) -> web.Response:
    try:
        return web.Response(text=f"read {len(await request.content.read())}")
    except web.RequestPayloadError:
        return web.Response(status=400)


async def answer_to(request: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    server = web.Server(handle, max_line_size=MAX_HEAD_BYTES, max_field_size=MAX_HEAD_BYTES, lingering_time=0)
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    await loop.connect_accepted_socket(lambda: with_head_limit(server()), theirs)
    answer = b""
    with ours:
        with suppress(ConnectionError):
            await loop.sock_sendall(ours, request)
        with suppress(ConnectionError):
            while data := await loop.sock_recv(ours, MIB):
                answer += data
    await server.shutdown()
    return answer


@pytest.mark.parametrize(
    "request_bytes",
    [LAST + headers(4, MIB) + b"\r\n", LAST + CHUNKED + b"0\r\n" + headers(4, MIB) + b"\r\n"],
    ids=["headers", "trailers"],
)
async def test_several_megabytes_are_refused(request_bytes: bytes) -> None:
    assert (await answer_to(request_bytes)).split()[1] == b"400"


async def test_each_request_of_a_connection_may_have_a_megabyte_and_a_large_body() -> None:
    answer = await answer_to(with_body(START + headers(1, MIB), 4 * MIB) * 2 + with_body(LAST + headers(100, 9000), 1))
    assert (answer.count(b"read %d" % (4 * MIB)), answer.count(b"200 OK")) == (2, 3)
