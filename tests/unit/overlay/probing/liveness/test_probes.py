"""Which tasks answer liveness probes, in the real kernel."""

from tests.unit.overlay.inputs import a_peer
from tests.unit.overlay.testbed import BACK, INGRESS, INTERNAL, OUTSIDE, in_testbed, task, until


@in_testbed
async def test_an_unready_task_is_reachable_but_answers_no_probe(testbed):
    node = await testbed.node(INTERNAL, INGRESS, BACK)
    probes, both = node.overlay.probes, {"10.0.3.5", "10.0.3.6"}
    vpn = await node.run(task("vpn4", INTERNAL, capability_add=["CAP_NET_ADMIN"]))
    vpn.drop("meta l4proto icmp")
    await testbed.assign(*node.peers(task("elsewhere7", BACK)), a_peer("ingress", "node", 2))
    await node.run(task("web5", INTERNAL))
    probes.unready |= {"web6", "absent"}
    await node.detach(await node.run(task("web6", INTERNAL)))
    await node.run(task("web6", INTERNAL, INGRESS))
    await until(lambda: probes.reachable("internal", [*both, "10.0.3.7"]), both)
    await until(lambda: probes.answering("internal", both), {"10.0.3.5"})
    assert not await probes.any_answers(["web6", "elsewhere7", "node", "absent"])
    probes.unready.clear()
    await probes.mute()
    await until(lambda: probes.any_answers(["web6"]))
    await until(lambda: probes.answering("ingress", ["10.0.9.6"]))
    await until(lambda: probes.reachable("host", [OUTSIDE]))
