"""A DNS server's limits and its end. Unix sockets deliver at once, so these tests run on virtual time."""

import asyncio
import socket
from contextlib import ExitStack, asynccontextmanager
from random import Random

import pytest
from dnslib import DNSRecord

from flota.overlay.dns import server, wire
from flota.overlay.dns.resolver import Resolver
from flota.overlay.dns.sockets import Sockets
from tests.simulation.scenes import in_scene
from tests.unit.overlay.dns.support import a_model

UDP, TCP = socket.SOCK_DGRAM, socket.SOCK_STREAM


class Served:
    """A server whose upstream answers after a second."""

    def __init__(self, stack):
        self.failing = set()
        self._stack, self.forwarded = stack, []
        self.sockets = {kind: self._bound(kind) for kind in (UDP, TCP)}
        self.sockets[TCP].listen()
        resolver = Resolver(a_model(("n1", "mail.test", "10.0.1.5/24")), Random(1))
        self.server = server.Server(Sockets(*self.sockets.values(), True), ["n1"], ["upstream"], resolver, self, None)

    def _bound(self, kind):
        bound = self._stack.enter_context(socket.socket(socket.AF_UNIX, kind | socket.SOCK_NONBLOCK))
        bound.bind("")
        return bound

    async def ask(self, data, question, servers, stream):
        self.forwarded.append(question.name)
        return await asyncio.sleep(1, wire.reply(question))

    async def query(self, kind, *question):
        client, data = self._bound(kind), DNSRecord.question(*question).pack()
        client.connect(self.sockets[kind].getsockname())
        client.send(len(data).to_bytes(2) + data if kind == TCP else data)
        await asyncio.sleep(0.01)
        return client


@asynccontextmanager
async def _served():
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    with ExitStack() as stack:
        dns = Served(stack)
        yield (dns,)
        await dns.server.close()
        assert [bound.fileno() for bound in dns.sockets.values()] == [-1, -1]
    assert (errors, asyncio.all_tasks()) == ([], {asyncio.current_task()})


served = in_scene(_served, provided=1)


def is_answered(client):
    try:
        return bool(client.recv(512))
    except BlockingIOError:
        return False


@served
async def test_a_connection_beyond_the_limit_waits_until_an_idle_one_is_closed(dns, monkeypatch):
    monkeypatch.setattr(server, "_CONNECTIONS", 1)
    first, second = [await dns.query(TCP, "mail.test") for _ in range(2)]
    assert (is_answered(first), is_answered(second)) == (True, False)
    await asyncio.sleep(10)
    assert (first.recv(1), is_answered(second)) == (b"", True)


@served
async def test_only_pending_queries_count_towards_the_limit(dns, monkeypatch):
    monkeypatch.setattr(server, "_WAITING", 1)
    for name in ("first", "dropped", "later"):
        await dns.query(UDP, name)
        await asyncio.sleep(0.6)
    assert dns.forwarded == ["first", "later"]


@pytest.mark.parametrize("kind", [UDP, TCP])
@served
async def test_a_draining_server_answers_only_its_pending_queries(dns, kind):
    pending = await dns.query(kind, "mail.test", "TXT")
    assert not is_answered(pending)
    await dns.server.drain()
    assert is_answered(pending)
    assert not is_answered(await dns.query(UDP, "mail.test"))
    assert dns.sockets[TCP].fileno() == -1
