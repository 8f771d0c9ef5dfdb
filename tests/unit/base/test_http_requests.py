"""The one raw HTTP request: its status, its body, and the limit of a response."""

from socket import SHUT_WR, socketpair

import pytest

from flota.base.http_requests import Response, get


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
