"""Provokes faults of grpcio without any workaround: python -m tests.unit.rpc.plain_grpc FUNCTION [ARGUMENT]"""

import asyncio
import resource
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import grpc
import grpc.aio

TIMEOUT = 120


async def refused_streams():
    """Print the first reason of a refusal that differs from the server's."""

    async def refuse(requests, context):
        async for _ in requests:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "the disk is full")

    server = grpc.aio.server()
    server.add_registered_method_handlers("a.B", {"C": grpc.stream_unary_rpc_method_handler(refuse)})
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        for _ in range(1000):
            try:
                await channel.stream_unary("/a.B/C")(iter([bytes(10_000)] * 50), timeout=TIMEOUT)
            except grpc.aio.AioRpcError as error:
                if error.details() != "the disk is full":
                    print(error.details())
                    break
    await server.stop(0)


async def replaced_certificates(file):
    """Replace the server's TLS configuration for each of many concurrent connections, until the process crashes."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    pem = await asyncio.to_thread(Path(file).read_bytes)
    fetch = partial(grpc.ssl_server_certificate_configuration, [(pem, pem)])
    server = grpc.aio.server()
    port = server.add_secure_port("127.0.0.1:0", grpc.dynamic_ssl_server_credentials(fetch(), fetch))
    await server.start()
    deadline = time.monotonic() + TIMEOUT

    def connect(_):
        while time.monotonic() < deadline:
            with socket.create_connection(("127.0.0.1", port), TIMEOUT) as connection:
                connection.shutdown(socket.SHUT_WR)
                connection.recv(1)

    with ThreadPoolExecutor(16) as clients:
        list(clients.map(connect, range(16)))
    await server.stop(0)


if __name__ == "__main__":
    asyncio.run(globals()[sys.argv[1]](*sys.argv[2:]))
