"""Who may connect to a service with `allow_from`, in the real kernel."""

import asyncio
import socket

from tests.unit.overlay.testbed import (
    APP,
    INTERNAL,
    in_testbed,
    service,
    task,
    until,
)


@in_testbed
async def test_a_policy_follows_its_service_and_peers_and_counts_refusals_by_sender(testbed):
    node = await testbed.node(APP, service("db", APP, allow_from=["web:80", "web:90-91/udp"]))
    web = await node.run(task("web5", APP))
    db = await node.run(task("db6", APP))
    assert web.is_dropped("10.0.1.6", 90)
    replica, stranger = await node.run(task("db7", APP)), await node.run(task("stranger8", APP))
    db.listen(91, kind=socket.SOCK_DGRAM)
    assert {
        web.reaches("10.0.1.6"),
        replica.reaches("fd00:1::6"),
        testbed.receiver(web.dial("10.0.1.6", 91, socket.SOCK_DGRAM)),
    } == {"db6"}
    assert db.reaches("10.0.1.8") == "stranger8"
    for _ in range(2):
        stranger.dial("10.0.1.6", 91, socket.SOCK_DGRAM).send(b"x")
    await until(lambda: "91 counter packets 2" in db.nft("list ruleset"))

    await testbed.remove(*stranger.peers)
    await testbed.assign(*node.peers(task("web8", APP)))
    assert stranger.reaches("10.0.1.6") == "db6"
    stranger.dial("10.0.1.6", 92, socket.SOCK_DGRAM).send(b"x")
    await until(lambda: "92 counter" in db.nft("list ruleset"))
    answer = await node.overlay.policies.refusals("db")
    assert {(row.sender, row.port, row.packets) for row in answer.refusals if row.protocol == "udp"} == {
        ("stranger", 91, 2),
        ("web", 92, 1),
    }
    assert answer.enforcing_task_ids == ["db6", "db7"]
    assert not (await node.overlay.policies.refusals("web")).enforcing_task_ids

    await testbed.remove(service("db", APP), *web.peers)
    assert web.is_dropped("10.0.1.6")
    await node.stop()
    await node.start("web5", "db6")
    await node.sync()
    assert web.is_dropped("10.0.1.6")
    assert not (await node.overlay.policies.refusals("db")).enforcing_task_ids
    await testbed.assign(service("db", APP))
    assert web.reaches("10.0.1.6") == "db6"
    assert "flota-policy" not in db.nft("list tables")
    await testbed.assign(service("db", APP, allow_from=["other"]))
    assert web.is_dropped("10.0.1.6")


@in_testbed
async def test_a_policy_that_the_kernel_refuses_is_reported_and_retried(testbed):
    node = await testbed.node(INTERNAL)
    db = await node.run(task("db6", INTERNAL))
    db.nft("table inet flota-policy { chain input { type filter hook output priority 0; }; }")
    await testbed.assign(service("db", INTERNAL, allow_from=["web"]))
    db.nft("delete table inet flota-policy")
    await asyncio.sleep(1.5)
    assert (await node.overlay.policies.refusals("db")).enforcing_task_ids == ["db6"]
    testbed.failures.remove("the network policy of task db6")
