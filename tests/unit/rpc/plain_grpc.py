"""Provokes faults of grpcio without any workaround: python -m tests.unit.rpc.plain_grpc FUNCTION [ARGUMENT]"""

import asyncio
import os
import resource
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import grpc
import grpc.aio

TIMEOUT = 120


async def refused_stream():
    """Print the reason that a client gets if the server's refusal arrives just before a message is sent."""
    sending, refused = threading.Event(), threading.Event()

    def refuse(requests, context):
        context.add_callback(refused.set)
        context.send_initial_metadata(())
        sending.wait(TIMEOUT)
        context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "the disk is full")

    def serialize_until_refused(message):
        """Block the client's loop between its check that the call is open and the send."""
        sending.set()
        refused.wait(TIMEOUT)
        # The connection closes after the refusal, so gRPC's core has read the refusal once the state has changed.
        server.stop(TIMEOUT).wait()
        deadline = time.monotonic() + TIMEOUT
        while channel.get_state() == grpc.ChannelConnectivity.READY and time.monotonic() < deadline:
            os.sched_yield()
        return message

    server = grpc.server(ThreadPoolExecutor(1))
    server.add_registered_method_handlers("a.B", {"C": grpc.stream_unary_rpc_method_handler(refuse)})
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.stream_unary("/a.B/C", request_serializer=serialize_until_refused)(timeout=TIMEOUT)
        await call.initial_metadata()
        with suppress(grpc.aio.AioRpcError):
            await call.write(b"data")
        print(await call.details())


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
