"""Where a task's queries for outside names go, in the real kernel."""

import socket

from dnslib import DNSRecord

from tests.unit.overlay.dns.support import serving
from tests.unit.overlay.testbed import (
    BACK,
    INTERNAL,
    in_threaded_testbed,
    is_readable,
    task,
    until,
)


@in_threaded_testbed
async def test_outside_names_go_to_the_tasks_own_servers_or_the_nodes_but_never_leave_an_internal_network(testbed):
    node, answer = await testbed.node(BACK, INTERNAL), ["203.0.113.7"]
    web, vault = await node.run(task("web5", BACK)), await node.run(task("vault6", INTERNAL))
    custom = await node.run(task("custom7", INTERNAL, dns={"nameservers": ["127.0.0.11", "10.0.3.6"]}))
    async with serving("127.0.0.1", 53), serving(node.address, 53) as (named, _):
        assert (await web.resolve("example.test"), named.asked) == (answer, 0)
        node.resolv_conf.write_text(f"nameserver {node.address}")

        async def is_used():
            return await web.resolve("example.test") == answer and named.asked

        await until(is_used)
        assert await vault.resolve("example.test") == "SERVFAIL"
        for networks, expected in (([INTERNAL], "SERVFAIL"), ([BACK], answer)):
            await node.overlay.change("web5", task("web5", *networks).networks)
            assert await web.resolve("example.test") == expected

    own, query = vault.listen(53), DNSRecord.question("example.test").pack()
    client = custom.dial("127.0.0.11", 53)
    client.send(len(query).to_bytes(2) + query)
    await until(lambda: is_readable(own, 0))
    with own.accept()[0] as forwarded:
        await until(lambda: is_readable(forwarded, 0))
        reply = DNSRecord.parse(forwarded.recv(99)[2:]).reply().pack()
        forwarded.send(len(reply).to_bytes(2) + reply)
    await until(lambda: is_readable(client, 0))
    assert client.recv(99) == len(reply).to_bytes(2) + query[:2] + reply[2:]
    client.send(b"\0\1x")
    await until(lambda: is_readable(client, 0))
    assert client.recv(1) == b""
    malformed = web.dial("127.0.0.11", 53, socket.SOCK_DGRAM)
    for datagram in (b"x", bytes(12)):
        malformed.send(datagram)
    await until(lambda: is_readable(malformed, 0))
    assert malformed.recv(99)[3] == 1
