"""Tasks resolve names while no worker runs, in the real kernel."""

import asyncio
import socket

from dnslib import DNSRecord

from flota.overlay.dns import sockets
from flota.overlay.dns_standby import serving
from flota.overlay.dns_standby.task_sockets import open_in_tasks
from flota.overlay.probing.diagnostics.namespace_probe import look_up
from tests.unit.overlay.testbed import (
    BACK,
    INTERNAL,
    REFUSED,
    in_threaded_testbed,
    is_readable,
    task,
)


@in_threaded_testbed
async def test_the_standby_answers_from_the_stop_of_one_worker_to_the_start_of_the_next(testbed, monkeypatch):
    monkeypatch.setattr(serving, "_POLL_INTERVAL", 0.01)
    node = await testbed.node(INTERNAL, BACK)
    web, _ = await node.run(task("web5", INTERNAL)), await node.run(task("out7", BACK))
    opened = open_in_tasks(node.directory, node.descriptor)
    assert {path.name: found.has_uplink for path, found in opened.items()} == {"web5": False, "out7": True}
    standby = asyncio.create_task(asyncio.to_thread(serving.serve, node.directory, opened, node.descriptor, wait=True))
    try:
        late = await node.run(task("late6", INTERNAL))
        await node.stop()
        assert await web.resolve("late") == ["10.0.3.6"]
        assert await late.resolve("web") == ["10.0.3.5"]
        with web.entered():
            assert look_up("late") == (["10.0.3.6"], "")
    finally:
        await node.start("web5", "late6", "out7")
    await standby

    await node.stop()
    assert web.is_dropped(sockets.ADDRESS, 53)
    query = web.dial(sockets.ADDRESS, 53, socket.SOCK_DGRAM)
    query.send(DNSRecord.question("late").pack())
    assert not is_readable(query)
    assert web.reaches("127.0.0.1", 81) == REFUSED
