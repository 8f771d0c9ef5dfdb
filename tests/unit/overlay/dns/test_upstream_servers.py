"""Which upstream servers are asked, for how long, and which of their answers count."""

import asyncio
import socket

import pytest
from dnslib import DNSRecord

from flota.base import conditions
from flota.overlay.dns import upstream, wire
from tests.unit.worker.node import virtual


async def ask(client, servers, name="a.test", stream=False):
    data = bytes(DNSRecord.question(name).pack())
    return wire.response_code(await client.ask(data, wire.parse(data), servers, stream))


class Scripted(upstream.Upstream):
    """Servers that refuse or drop queries. All others answer at once."""

    def __init__(self, refusing="", dropping=""):
        super().__init__(clock=asyncio.get_running_loop().time)
        self.refusing, self.dropping, self.asked = refusing, dropping, ""

    async def _over_udp(self, query, server):
        self.asked += server
        if server in self.refusing:
            await asyncio.sleep(0.5)
            raise ConnectionRefusedError
        return await asyncio.sleep(99 if server in self.dropping else 0, wire.reply(wire.parse(query)))


@virtual
async def test_a_server_that_refused_is_asked_last_until_it_answers():
    client, orders = Scripted(), []
    for client.refusing in ("a", "", "bc", ""):
        client.asked = ""
        await ask(client, "abc")
        orders.append(client.asked)
    await ask(client, "ba")
    assert (orders, client.asked) == (["ab", "b", "bca", "a"], "aa")


@virtual
async def test_many_servers_do_not_extend_the_timeout():
    client = Scripted(refusing="a", dropping="bcde")
    assert await ask(client, "abcde") == wire.SERVFAIL
    assert (client.asked, asyncio.get_running_loop().time()) == ("abcd", upstream.TIMEOUT)


@pytest.mark.parametrize(
    ("name", "servers", "causes"),
    [
        ("a.test", "a", {"a": "tasks cannot resolve outside names"}),
        ("a.test", "ab", {"a": "lookups wait for the next server"}),
        ("service", "a", {}),
    ],
)
@virtual
async def test_an_outage_concerns_outside_names_and_ends_when_its_server_is_replaced(name, servers, causes):
    client = Scripted(dropping="a")
    for _ in range(5):
        await ask(client, servers, name)
        await asyncio.sleep(11)
    assert {condition.subject: condition.cause for condition in conditions.listed()} == causes
    await ask(client, "c")
    assert not conditions.listed()


@pytest.mark.parametrize(
    ("tamper", "code"),
    [
        (lambda answer: answer[:12], wire.NOERROR),
        (lambda answer: answer[:11], wire.SERVFAIL),
        (lambda answer: bytes([answer[0] ^ 1]) + answer[1:], wire.SERVFAIL),
    ],
    ids=["header", "too short", "wrong id"],
)
async def test_an_answer_over_tcp_needs_a_header_with_the_id_of_its_query(monkeypatch, tamper, code):
    monkeypatch.setattr(upstream, "TIMEOUT", 50)

    async def serve(reader, writer):
        query = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
        answer = tamper(wire.reply(wire.parse(query)))
        writer.write(len(answer).to_bytes(2) + answer)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        client = upstream.Upstream(port=server.sockets[0].getsockname()[1])
        assert await ask(client, ["127.0.0.1"], stream=True) == code


async def test_sockets_to_upstream_servers_never_block_the_event_loop():
    with await upstream.open_here(socket.AF_INET, socket.SOCK_STREAM) as opened:
        assert not opened.getblocking()


@virtual
async def test_resolv_conf_is_read_again_after_a_moment_but_a_hanging_disk_delays_one_query(tmp_path):
    path, loop = tmp_path / "resolv.conf", asyncio.get_running_loop()
    path.write_text("nameserver first")
    host, on_slow_disk = upstream.HostConfiguration(path), upstream.HostConfiguration(path)
    await asyncio.sleep(100)
    await host.read()
    path.unlink()
    for nameservers in (("first",), ()):
        assert (await host.read()).nameservers == nameservers
        await asyncio.sleep(1)
    loop.run_in_executor = lambda *_: loop.create_future()
    for _ in range(2):
        assert ((await on_slow_disk.read()).nameservers, loop.time()) == (("first",), 102.5)
