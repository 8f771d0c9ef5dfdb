"""Docker API request bodies: the size limit and form parameters. Client and server share one memory limit."""

import asyncio
import math
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import grpc
import pytest
from aiohttp import web

from flota.docker_api.backend import Backend
from flota.docker_api.endpoints import images
from flota.docker_api.http import Call, answer
from flota.docker_api.server import application
from flota.docker_api.translation.fields import parse_json
from tests.bounded import bounded

MAX_BODY = 16 << 20


async def read(call: Call) -> web.StreamResponse:
    await call.body()
    return answer("read")


async def signal(call: Call) -> web.StreamResponse:
    return answer([call.query("signal"), (await call.body()).names() if call.query("json") else []])


async def spaces(size: float) -> AsyncIterator[bytes]:
    """Yield `size` spaces in chunks, so that the client uses little memory."""
    while size > 0:
        yield b" " * int(min(size, 1 << 16))
        size -= 1 << 16


@pytest.mark.slow
@bounded(mebibytes=96)
async def test_a_request_body_is_limited_to_16_mib(tmp_path: Path) -> None:
    socket = str(tmp_path / "docker.sock")
    backend = Backend(f"unix://{tmp_path}/none.sock")
    runner = web.AppRunner(application(backend, [("POST", "/read", read)], lambda _: None))
    await runner.setup()
    await web.UnixSite(runner, socket).start()
    try:
        for size, status in ((MAX_BODY - 1, 200), (MAX_BODY + 1, 413), (math.inf, 413)):
            async with (
                aiohttp.ClientSession(connector=aiohttp.UnixConnector(socket)) as session,
                session.post("http://docker/read", data=spaces(size)) as got,
            ):
                said = await got.text()
                assert got.status == status, said
    finally:
        await runner.cleanup()
        await backend.close()


async def test_form_parameters_override_query_parameters(tmp_path: Path) -> None:
    """`curl -d` sends a form, whose parameters must not be ignored."""
    socket = str(tmp_path / "docker.sock")
    backend = Backend(f"unix://{tmp_path}/none.sock")
    runner = web.AppRunner(application(backend, [("POST", "/kill", signal)], lambda _: None))
    await runner.setup()
    await web.UnixSite(runner, socket).start()
    try:
        async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(socket)) as session:

            async def said(query: str, body: str, kind: str = "application/x-www-form-urlencoded") -> Any:
                url = f"http://docker/v1.41/kill?{query}"
                async with session.post(url, data=body, headers={"Content-Type": kind}) as got:
                    return await got.json()

            assert await said("", "signal=HUP") == ["HUP", []]
            assert await said("signal=TERM", "signal=HUP") == ["HUP", []], "as with Go's server"
            assert await said("signal=TERM", "signal=HUP", "text/plain") == ["TERM", []]
            assert await said("json=1", '{"a": "b&signal=HUP"}') == ["", ["a"]]
    finally:
        await runner.cleanup()
        await backend.close()


async def test_a_slow_client_may_send_the_rest_of_a_refused_upload(tmp_path: Path) -> None:
    """Docker's client reports a broken pipe instead of the response if the connection closes during its upload."""

    async def refuse(requests: Any, context: Any) -> None:
        await context.read()
        await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "no room")

    daemon = grpc.aio.server()
    methods = {"LoadImage": grpc.stream_unary_rpc_method_handler(refuse)}
    daemon.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("flota.v1.Agent", methods)])
    daemon.add_insecure_port(f"unix://{tmp_path}/flota.sock")
    await daemon.start()
    backend = Backend(f"unix://{tmp_path}/flota.sock")
    runner = web.AppRunner(application(backend, images.ROUTES, lambda _: None))
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "docker.sock")).start()
    reader, writer = await asyncio.open_unix_connection(tmp_path / "docker.sock")
    try:
        writer.write(b"POST /images/load HTTP/1.1\r\nHost: docker\r\nContent-Length: 8\r\n\r\nhalf")
        assert b"no room" in await reader.readuntil(b"}")
        writer.write(b"restGET /next HTTP/1.1\r\nHost: docker\r\n\r\n")
        assert b"page not found" in await reader.readuntil(b"}")
    finally:
        writer.close()
        await runner.cleanup()
        await backend.close()
        await daemon.stop(None)


def test_a_lone_surrogate_is_refused_and_a_pair_is_read() -> None:
    assert parse_json(rb'{"Name": "\ud83d\ude00"}') == {"Name": "\N{GRINNING FACE}"}
    for body in (rb'{"Name": "\ud83d"}', rb'{"Labels": {"\ude00": ""}}', b'{"Name": "\xed\xa0\xbd"}'):
        with pytest.raises(ValueError, match="lone surrogate"):
            parse_json(body)
