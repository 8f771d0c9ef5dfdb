"""Two relays between real sockets on loopback."""

import asyncio
import os
import socket
from contextlib import asynccontextmanager

import pytest

from flota.base.background import cancel
from flota.rpc.tcp_relay import WINDOW, TcpRelay, reset
from flota.v1.tasks_pb2 import ForwardPart


def pair():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ends = socket.create_connection(listener.getsockname()), listener.accept()[0]
    for end in ends:
        end.setblocking(False)
    return ends


async def carry(source, sink):
    try:
        async for part in source.parts():
            sink.receive(part)
    finally:
        sink.end_of_stream()


@asynccontextmanager
async def forwarded():
    (client, near), (far, server) = pair(), pair()
    one, other = TcpRelay(near), TcpRelay(far)
    streams = [asyncio.create_task(carry(one, other)), asyncio.create_task(carry(other, one))]
    with client, server:
        try:
            yield client, server, streams
        finally:
            await cancel(*streams)


async def read_all(end):
    found = bytearray()
    while data := await asyncio.get_running_loop().sock_recv(end, 1 << 16):
        found += data
    return found


async def send_all(end, data):
    await asyncio.get_running_loop().sock_sendall(end, data)
    end.shutdown(socket.SHUT_WR)


async def test_the_answer_follows_a_half_close():
    data = os.urandom(10 * WINDOW)
    async with forwarded() as (client, server, streams):
        for sender, reader in (client, server), (server, client):
            assert (await asyncio.gather(read_all(reader), send_all(sender, data)))[0] == data
        await asyncio.gather(*streams)


async def test_data_sent_before_a_reset_is_delivered_first():
    async with forwarded() as (client, server, _):
        server.send(b"fatal")
        reset(server)
        assert await asyncio.get_running_loop().sock_recv(client, 100) == b"fatal"
        with pytest.raises(ConnectionResetError):
            await read_all(client)


async def test_a_broken_stream_causes_a_reset_not_an_eof():
    async with forwarded() as (client, server, streams):
        server.send(b"half")
        await asyncio.get_running_loop().sock_recv(client, 100)
        streams[1].cancel()
        with pytest.raises(ConnectionResetError):
            await read_all(client)


async def test_no_more_than_a_window_is_queued_before_heartbeats():
    program, near = pair()
    relay, sent = TcpRelay(near), 0
    sending = asyncio.create_task(send_all(program, bytes(4 * WINDOW)))
    parts = relay.parts()
    while sent < WINDOW:
        sent += len((await anext(parts)).data)
    assert sent == WINDOW
    relay.receive(ForwardPart(acknowledged=10))
    assert len((await anext(parts)).data) == 10
    await parts.aclose()
    await cancel(sending)
    program.close()


async def test_a_sender_that_ignores_the_window_is_reset():
    program, near = pair()
    with program:
        relay = TcpRelay(near)
        relay.receive(ForwardPart(data=bytes(WINDOW + 1)))
        assert [part async for part in relay.parts()] == [ForwardPart(reset=True)]
