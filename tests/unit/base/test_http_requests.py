"""The one raw HTTP request: its status, its body, and the limit of a response."""

import asyncio
from socket import SHUT_WR, socketpair

import pytest

from flota.base.http_requests import Response, get, get_from


async def answered(answer: bytes, limit: int = 0) -> Response:
    client, server = socketpair()
    with client, server:
        client.setblocking(False)
        server.sendall(answer)
        server.shutdown(SHUT_WR)
        return await get(client, "/", "host", limit=limit)


async def test_the_body_follows_the_final_head_and_must_fit_the_limit() -> None:
    final = b"HTTP/1.0 404 Not Found\r\nA: b\r\n\r\nnot\r\n\r\nhere"
    assert await answered(b"HTTP/1.1 103 Early Hints\r\n\r\n" + final, len(final)) == (404, b"not\r\n\r\nhere")
    with pytest.raises(OSError, match="the response has more than"):
        await answered(final, len(final) - 1)


async def test_invalid_headers_do_not_hide_the_status() -> None:
    assert await answered(b"HTTP/1.1 200 OK\r\nContent-Length: many\r\nno colon\r\n\r\n") == (200, b"")
    assert await answered(b"SSH-2.0\r\n") == (0, b"")


async def test_a_body_is_requested_without_chunks() -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    async with await asyncio.start_server(echo, "127.0.0.1") as server:
        response = await get_from(server.sockets[0].getsockname(), "/path", "a.test", limit=4096)
    assert response.body.startswith(b"GET /path HTTP/1.0\r\nHost: a.test\r\n")
