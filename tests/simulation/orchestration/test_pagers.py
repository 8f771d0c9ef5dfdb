"""Incidents, heartbeats and deploy announcements on virtual time, with the real store and the leader's loops."""

import asyncio
import itertools

import pytest

from flota.manager.alerts import decide
from flota.manager.alerts.conditions import Condition
from flota.manager.controllers.notifications import outbox
from flota.manager.operations.services import services
from flota.manager.operations.swarm import acknowledgements, notifiers
from flota.manager.raft.interface import NoQuorum
from flota.specs.messages.problems import is_advice
from flota.v1.notifications_pb2 import Notifier
from flota.v1.objects_pb2 import Node
from flota.v1.problems_pb2 import AcknowledgeProblemsRequest, Problem
from flota.v1.types_pb2 import NodePressure, OnLoss
from tests.simulation.orchestration.followed import followed
from tests.simulation.orchestration.receiver import DOWN, READY, Receiver, notified, set_state
from tests.simulation.orchestration.scheduled import change_cluster
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.scenes import on_virtual_time

pytestmark = pytest.mark.slow

PAGER, HEARTBEAT = "pagerduty://key@api", "https://monitor/ping"


def events(receiver):
    return [(message.kind, message.incident) for message in receiver.messages]


def pages(receiver):
    """Return the number of incidents that were opened, and the set of incidents that are still open."""
    count, opened = 0, set()
    for kind, incident in events(receiver):
        count += kind != "success" and incident not in opened
        (opened.discard if kind == "success" else opened.add)(incident)
    return count, opened


async def leaders_change(world, receiver):
    """Each leader stays long enough to report a node that is down."""
    for _ in range(10):
        await asyncio.sleep(world.rng.uniform(0, 30))
        receiver.lead()
    await asyncio.sleep(60)


async def fill_disk(world, node_id):
    await world.change_node(node_id, lambda node: node.description.pressures.append(NodePressure.NODE_PRESSURE_DISK))


@pytest.mark.parametrize("seed", seeds(1))
@on_virtual_time
async def test_each_problem_is_one_incident_that_any_later_leader_resolves(seed):
    async with notified(url=PAGER, nodes=3, seed=seed) as (world, receiver):
        first, second, _ = world.agents
        for node, state in ((first, DOWN), (second, DOWN), (first, READY), (second, READY)):
            await set_state(world, state, node)
            await leaders_change(world, receiver)
        one, other = (incident for _, incident in events(receiver)[:2])
        assert events(receiver) == [("failure", one), ("failure", other), ("success", one), ("success", other)]
        assert one != other


@on_virtual_time
async def test_a_pager_that_was_unreachable_gets_only_the_current_state():
    async with notified(url=PAGER, nodes=3) as (world, receiver):
        first, second, third = world.agents
        await set_state(world, DOWN, first)
        await asyncio.sleep(60)
        receiver.error = "status 500"
        await fill_disk(world, third)
        for node, state in ((first, READY), (second, DOWN), (second, READY), (third, DOWN)):
            await set_state(world, state, node)
            await asyncio.sleep(100)
        receiver.messages[1:], receiver.error = [], ""
        await asyncio.sleep(700)
        assert [kind for kind, _ in events(receiver)] == ["failure", "failure", "warning", "success", "success"]
        assert len(pages(receiver)[1]) == 2


@on_virtual_time
async def test_a_permanently_rejected_resolve_event_delays_no_page():
    async with notified(url=PAGER) as (world, receiver):
        first, second = world.agents
        await set_state(world, DOWN, first)
        await asyncio.sleep(60)
        receiver.error = "status 404"
        await set_state(world, READY, first)
        await asyncio.sleep(700)
        attempts = receiver.attempts
        await set_state(world, DOWN, second)
        await asyncio.sleep(20)
        assert receiver.attempts == attempts + 1


@on_virtual_time
async def test_advice_and_acknowledged_problems_do_not_page_but_open_incidents_resolve():
    async def acknowledge():
        listed = (await receiver.problems.current()).problems
        request = AcknowledgeProblemsRequest(reason="known", duration={"seconds": 3600})
        await world.do(acknowledgements.acknowledge, [one for one in listed if one.code == "node-down"], request)

    async with notified(url=PAGER, nodes=3) as (world, receiver):
        first, second, _ = world.agents
        world.lasts = 1e6
        await change_cluster(world, lambda cluster: setattr(cluster.spec, "volume_on_loss", OnLoss.ON_LOSS_WAIT))
        await world.add('task { container { mounts { type: TYPE_VOLUME source: "data" target: "/data" } } }', "db")
        await asyncio.sleep(600)
        assert [is_advice(one) for one in (await receiver.problems.current()).problems] == [True]
        assert not receiver.messages
        await world.do(services.remove_service, "db")
        await set_state(world, DOWN, first)
        await asyncio.sleep(60)
        await set_state(world, DOWN, second)
        await asyncio.sleep(3)
        await acknowledge()
        await leaders_change(world, receiver)
        ((_, incident),) = events(receiver)
        for node in (first, second):
            await set_state(world, READY, node)
        await asyncio.sleep(100)
        assert events(receiver) == [("failure", incident), ("success", incident)]


@pytest.mark.parametrize(("scheme", "expected"), [("pagerduty", ["warning", "failure"]), ("json", ["failure"] * 2)])
def test_a_notifier_is_told_once_when_a_warning_becomes_critical(scheme, expected):
    notifier, sent = Notifier(id="n1", scheme=scheme), []
    for severity in (Problem.SEVERITY_WARNING, Problem.SEVERITY_CRITICAL) * 2:
        notifier, _ = decide.decide(notifier, {"replicas/web": Condition("web is short", severity=severity)}, 1000)
        if notifier.outbox:
            sent.append(outbox.message_of(notifier, "swarm"))
            notifier = outbox.after_delivery(notifier, notifier, "", 1000)
    assert [message.kind for message in sent] == expected
    assert len({message.incident for message in sent}) == 1


@on_virtual_time
async def test_a_flapping_node_pages_a_limited_number_of_times_and_delays_no_other_page():
    async with notified("node", url=PAGER) as (world, receiver):
        first, second = world.agents
        for state in [DOWN, READY] * 40:
            await set_state(world, state, first)
            await asyncio.sleep(45)
        assert pages(receiver)[0] <= 2 * outbox.BURST
        await set_state(world, DOWN, second)
        await asyncio.sleep(20)
        assert "node2" in receiver.messages[-1].body
        await asyncio.sleep(2 * outbox.PERIOD)
        assert len(pages(receiver)[1]) == 1


@on_virtual_time
async def test_hundreds_of_lost_nodes_open_few_incidents_and_all_are_resolved():
    async with notified("node", url=PAGER) as (world, receiver):
        nodes = [Node(id=f"n{number}") for number in range(300)]
        for node in nodes:
            node.status.state, node.status.silent_since.seconds = DOWN, 1
        await world.store.update(lambda tx: [tx.create(node) for node in nodes])
        await asyncio.sleep(600)
        assert [kind for kind, _ in events(receiver)] == ["failure"] * (decide.MAX_INCIDENTS + 1)
        await world.store.update(lambda tx: [tx.remove(tx.nodes.get(node.id)) for node in nodes])
        await asyncio.sleep(600)
        assert pages(receiver) == (decide.MAX_INCIDENTS + 1, set())


@on_virtual_time
async def test_a_heartbeat_is_sent_every_minute_across_leaders_and_only_with_a_quorum(monkeypatch):
    async with notified("heartbeat", url=HEARTBEAT) as (world, receiver):
        await set_state(world, DOWN)
        await leaders_change(world, receiver)
        await asyncio.sleep(3600)
        assert set(receiver.messages) == {outbox.HEARTBEAT_MESSAGE}
        assert all(55 < later - earlier < 65 for earlier, later in itertools.pairwise(receiver.times))
        assert len(receiver.times) == pytest.approx((world.clock.now() - receiver.times[0]) / 60, abs=1)

        async def no_quorum():
            raise NoQuorum("no quorum")

        with monkeypatch.context() as isolated:
            isolated.setattr(world.store, "catch_up", no_quorum)
            receiver.take()
            await asyncio.sleep(600)
            assert not receiver.messages, "a leader that has not noticed the loss of its quorum"
        await asyncio.sleep(65)
        assert receiver.messages


@on_virtual_time
async def test_a_heartbeat_is_not_delayed_by_hanging_receivers_or_by_a_clock_that_was_ahead():
    async with notified("heartbeat", url=HEARTBEAT) as (world, receiver):
        for number in range(12):
            await world.do(notifiers.create_notifier, f"h{number}", "", f"json://hangs/{number}", ())
        await set_state(world, DOWN)
        await asyncio.sleep(90)

        def sent_tomorrow(stored):
            changed = Notifier.FromString(stored.SerializeToString())
            changed.sent_at.seconds += 86400
            return changed

        await world.store.update(lambda tx: notifiers.change_state(tx, "n1", sent_tomorrow))
        await asyncio.sleep(600)
        times = [*receiver.times, world.clock.now()]
        assert max(later - earlier for earlier, later in itertools.pairwise(times)) < 65


@on_virtual_time
async def test_a_failing_notifier_is_reported_to_the_others():
    async with notified("swarm") as (world, receiver):
        await world.do(notifiers.create_notifier, "n2", "", "https://hangs", ["heartbeat"])
        await asyncio.sleep(300)
        assert receiver.take() == ["heartbeat heartbeat fails: no answer"]


@pytest.mark.parametrize(("topics", "announced"), [((), False), (("all",), False), (("all", "deployed"), True)])
@on_virtual_time
async def test_a_completed_update_is_announced_once_and_only_on_request(topics, announced):
    async with notified(*topics) as (world, receiver):
        world.lifetime = lambda id: 1 if world.store.tasks.get(id).spec.container.image == "bad" else None
        await world.add("update { failure_action: FAILURE_ACTION_ROLLBACK }", "web")
        await asyncio.sleep(20)
        await world.edit('task { container { image: "app:2" } }', "web")
        await leaders_change(world, receiver)
        await asyncio.sleep(1000)
        assert [message.kind for message in receiver.messages] == ["success"] * announced
        assert receiver.take() == ["service web is updated: app:2"] * announced
        await world.edit('task { container { image: "bad" } }', "web")
        await asyncio.sleep(1000)
        assert [line[:41] for line in receiver.take()] == ["the update of service web was rolled back"]
        assert not world.store.notifiers.get("n1").announced


@on_virtual_time
async def test_a_stack_is_announced_as_a_whole_and_only_if_it_converges():
    def shop(version):
        return f'services: {{web: &one {{image: "app:1", environment: [V={version}]}}, api: *one}}'

    async with followed() as world:
        await world.follow(shop(1))
        receiver = Receiver(world)
        receiver.lead()
        world._agent_tasks.append(receiver.loop)
        await world.do(notifiers.create_notifier, "n1", "", "json://receiver", ["deployed"])
        for version in (2, "bad"):
            await world.push(shop(version))
            await asyncio.sleep(1000)
        (deployed,) = receiver.take()
        assert deployed.startswith("stack shop is deployed: revision 2 (commit c2")


@pytest.mark.parametrize("fields", [{"scheme": "json"}, {"scheme": "pagerduty"}, {"topics": ["heartbeat"]}])
def test_a_successful_test_notification_resets_the_backoff(fields):
    notifier = Notifier(failures=9, failed_at={"seconds": 1000}, outbox=[{"at": {"seconds": 10}}], **fields)
    assert outbox.send_at(notifier, 1001) > 1001
    assert outbox.send_at(outbox.after_test(notifier, 1001), 1001) <= 1001
