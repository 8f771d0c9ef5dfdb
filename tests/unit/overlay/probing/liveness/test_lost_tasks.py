"""When the flows to a withdrawn task end. The tests run in virtual time."""

import asyncio

import pytest

from flota.base.background import cancel
from flota.overlay.probing.liveness.lost_tasks import LostTasks
from flota.v1.dispatcher_pb2 import NetworkService
from tests.simulation.virtual_time import run
from tests.unit.overlay.inputs import Here, a_network, a_peer, a_task


@pytest.mark.parametrize(
    ("outage_seconds", "node_down", "is_replaced", "ends"),
    [
        pytest.param(20, True, True, True, id="lost"),
        pytest.param(11, True, True, False, id="paused"),
        pytest.param(0, True, True, False, id="without managers"),
        pytest.param(20, True, False, False, id="not replaced"),
        pytest.param(20, False, True, False, id="stops behind its own firewall"),
    ],
)
def test_flows_end_if_the_task_stays_unreachable_and_another_is_ready(outage_seconds, node_down, is_replaced, ends):
    old = a_peer("app", "old", 2, "10.0.1.6/24", ready=False)
    old.node_down = node_down
    service = NetworkService(network_id="app", service_id="web", virtual_ip="10.0.1.2")
    wanted = Here(a_network("app"), service, old, a_peer("app", "new", 3, "10.0.1.7/24", ready=is_replaced)).wanted
    has_path = []

    def record():
        has_path.append("10.0.1.6" in wanted.paths(["app"])["10.0.1.2"])

    async def story():
        outage = asyncio.create_task(asyncio.sleep(outage_seconds))

        async def reachable(network_id, addresses):
            return set(addresses) if outage.done() else set(addresses) - {"10.0.1.6", old.vtep}

        record()
        probing = asyncio.create_task(LostTasks(wanted, reachable, record).run())
        await asyncio.sleep(60)
        await cancel(probing)

    run(story())
    assert all(has_path) is not ends
    assert has_path[-1]


@pytest.mark.parametrize("filtering", ["server", "client", None])
def test_the_nodes_answer_counts_only_if_a_task_can_drop_pings(filtering):
    old, client = a_peer("app", "old", 2, "10.0.1.6/24", ready=False), a_task("client", app="10.0.1.9/24")
    service = NetworkService(network_id="app", service_id="web", virtual_ip="10.0.1.2")
    old.node_down, service.answers_probes = True, filtering != "server"
    client.spec.container.capability_add.extend(["CAP_NET_ADMIN"] if filtering == "client" else [])
    here = Here(a_network("app"), service, old, a_peer("app", "new", 3, "10.0.1.7/24"))
    here.tasks[client.id] = client

    async def reachable(network_id, addresses):
        return set(addresses) & {old.vtep}

    async def story():
        probing = asyncio.create_task(LostTasks(here.wanted, reachable, lambda: None).run())
        await asyncio.sleep(60)
        await cancel(probing)

    run(story())
    assert ("10.0.1.6" in here.wanted.paths(["app"])["10.0.1.2"]) is bool(filtering)


@pytest.mark.parametrize(("driver", "may_filter"), [("macvlan", True), ("ipvlan", True), ("overlay", False)])
def test_a_network_in_the_lan_may_filter_probes(driver, may_filter):
    network, peer = a_network("app"), a_peer("app", "web", 2, "10.0.1.6/24")
    network.spec.driver.name = driver
    here = Here(network, NetworkService(network_id="app", service_id="web", answers_probes=True), peer)
    here.tasks["client"] = a_task("client", app="10.0.1.9/24")
    assert LostTasks(here.wanted, None, None).may_be_filtered(peer) is may_filter


def test_the_misses_of_an_earlier_task_do_not_shorten_a_pause():
    service = NetworkService(network_id="app", service_id="web", virtual_ip="10.0.1.2", answers_probes=True)
    unstarted = a_peer("app", "unstarted", 2, "10.0.1.5/24", ready=False)
    here = Here(a_network("app"), service, unstarted, a_peer("app", "new", 3, "10.0.1.7/24"))

    async def reachable(network_id, addresses):
        return set()

    async def story():
        probing = asyncio.create_task(LostTasks(here.wanted, reachable, lambda: None).run())
        await asyncio.sleep(60)
        here.told(a_peer("app", "paused", 2, "10.0.1.6/24", ready=False))
        await asyncio.sleep(10)
        await cancel(probing)

    run(story())
    assert here.wanted.paths(["app"])["10.0.1.2"] == {"10.0.1.6", "10.0.1.7"}


@pytest.mark.parametrize("idle_seconds", [0.5, 60])
def test_a_withdrawal_is_noticed_after_a_time_without_any(idle_seconds):
    service = NetworkService(network_id="app", service_id="web", virtual_ip="10.0.1.2", answers_probes=True)
    here = Here(a_network("app"), service, a_peer("app", "new", 3, "10.0.1.7/24"))

    async def reachable(network_id, addresses):
        return set()

    async def story():
        lost_tasks = LostTasks(here.wanted, reachable, lambda: None)
        probing = asyncio.create_task(lost_tasks.run())
        await asyncio.sleep(idle_seconds)
        here.told(a_peer("app", "old", 2, "10.0.1.6/24", ready=False))
        lost_tasks.wake()
        await asyncio.sleep(14)
        await cancel(probing)

    run(story())
    assert here.wanted.paths(["app"])["10.0.1.2"] == {"10.0.1.7"}


def test_the_withdrawn_tasks_of_other_nodes_are_probed_in_turn_and_lost_after_thirteen_misses():
    withdrawn = [a_peer("app", f"t{host}", 2, f"10.0.1.{host}/24", ready=False) for host in range(6)]
    withdrawn[0].ready = withdrawn[0].node_down = True
    spared = [a_peer("app", f"s{node}", node, f"10.0.2.{node}/24", ready=node == 2) for node in range(1, 5)]
    spared[2].starting, spared[3].service_id = True, "removed"
    service = NetworkService(network_id="app", service_id="web", answers_probes=True)
    here = Here(a_network("app", ingress=True), service, *withdrawn, *spared, a_peer("app", "node", 5, ready=False))
    asked, changes = [], []

    async def reachable(network_id, addresses):
        asked.append("".join(addresses).replace("10.0.1.", ""))
        if len(asked) == 3:
            raise OSError("a probe that was not sent is no miss")
        return set()

    async def story():
        probing = asyncio.create_task(LostTasks(here.wanted, reachable, lambda: changes.append(len(asked))).run())
        await asyncio.sleep(20)
        await cancel(probing)

    run(story())
    assert (asked[:3], changes) == (["0123", "4501", "2345"], [14])
    assert {address for address in here.wanted.living("app") if "10.0.1." in address} == {"10.0.1.0"}
