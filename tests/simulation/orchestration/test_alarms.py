"""Which situations raise an alarm, and how many: short outages, planned work, causes and escalation."""

import asyncio

import pytest

from flota.cli.nagios import result
from flota.cli.output.services import replicas
from flota.manager.clocks.clock import timestamp
from flota.manager.operations.services import services
from flota.manager.operations.services.statuses import status_of
from flota.manager.operations.swarm import acknowledgements
from flota.specs.messages.problems import is_advice, is_alarm
from flota.v1.problems_pb2 import AcknowledgeProblemsRequest
from flota.v1.types_pb2 import NodeAvailability, NodeState
from tests.simulation.orchestration.receiver import DOWN, notified, set_state
from tests.simulation.orchestration.scheduled import change_cluster
from tests.simulation.scenes import on_virtual_time

pytestmark = pytest.mark.slow

CHAT, PAGER = "json://receiver", "pagerduty://key@api"
ON_NODE1 = 'task { placement { constraints: "node.hostname==node1" } }'


def alarms(receiver):
    return [one for one in receiver.problems.latest.problems if is_alarm(one)]


async def start(world, spec="", name="web"):
    world.lifetime = lambda id: 1 if world.store.tasks.get(id).spec.container.image == "bad" else None
    await world.add(spec, name)
    await asyncio.sleep(40)


async def lose_node1(world):
    await world.kill(next(iter(world.agents)))
    await asyncio.sleep(1)
    await set_state(world, DOWN)


async def set_unready(world, unready):
    def change(tx):
        for task in world.running():
            changed = type(task).FromString(task.SerializeToString())
            changed.status.unready = unready
            tx.update(changed)

    await world.store.update(change)


async def outage(world, down, up):
    await set_unready(world, True)
    await asyncio.sleep(down)
    await set_unready(world, False)
    await asyncio.sleep(up)


@pytest.mark.parametrize("fails_over", [False, True])
@on_virtual_time
async def test_many_short_outages_are_one_alarm(fails_over):
    async with notified() as (world, receiver):
        await start(world)
        for number in range(1, 7):
            await outage(world, 25, 50)
            assert len(alarms(receiver)) == len(receiver.messages) == (number >= 3)
            if fails_over:
                receiver.lead()
                await asyncio.sleep(2)
        (line,) = receiver.take()
        assert line.endswith("it was unavailable 3 times in the last 10 minutes")
        await asyncio.sleep(80)
        assert receiver.take() == [f"Resolved: {line}"]
        await asyncio.sleep(600)
        assert all(map(is_advice, world.store.problems))


@on_virtual_time
async def test_rare_short_outages_raise_no_alarm_even_after_a_long_one():
    async with notified() as (world, receiver):
        await start(world)
        await outage(world, 100, 40)
        assert len(receiver.take()) == 2
        for _ in range(5):
            await outage(world, 25, 400)
        assert not receiver.messages


@on_virtual_time
async def test_removing_a_service_ends_the_alarm_of_its_short_outages():
    async with notified() as (world, receiver):
        await start(world)
        for _ in range(2):
            await outage(world, 40, 40)
        assert alarms(receiver)
        await world.do(services.remove_service, world.service("web").id)
        await asyncio.sleep(3)
        assert not alarms(receiver)


@on_virtual_time
async def test_the_gaps_of_good_updates_do_not_add_up():
    async with notified() as (world, receiver):
        await start(world)
        object.__setattr__(world.faults, "step", (8, 9))
        gaps = 0
        for version in range(2, 9):
            await world.edit(f'task {{ container {{ image: "app:{version}" }} }}', "web")
            await asyncio.sleep(1)
            while not world.service("web").update_status.HasField("completed_at"):
                await asyncio.sleep(1)
                gaps += any(one.code == "service-replicas" for one in receiver.problems.latest.problems)
        assert gaps > 100
        assert not receiver.messages


@pytest.mark.parametrize("delay", [20, 3600])
@pytest.mark.parametrize(
    ("image", "more", "is_reported"),
    [("app", "", False), ("bad", "", True), ("app", 'routes { host: "a.test" }', True)],
)
@on_virtual_time
async def test_a_restart_delay_is_an_outage_only_after_a_failure_or_with_clients(delay, image, more, is_reported):
    async with notified("replicas") as (world, receiver):
        await change_cluster(world, lambda one: setattr(one.spec.orchestration, "task_history_retention_limit", 0))
        await world.add(
            f'task {{ container {{ image: "{image}" }} restart {{ delay {{ seconds: {delay} }} }} }} {more}'
        )
        await asyncio.sleep(200)
        assert bool(receiver.messages) == is_reported


@pytest.mark.parametrize("url", [CHAT, PAGER])
@on_virtual_time
async def test_every_notifier_gets_an_escalation_with_severity_and_fix(url):
    async with notified(url=url) as (world, receiver):
        await start(world, "replicated { replicas: 3 } task { placement { max_replicas: 1 } }")
        await asyncio.sleep(60)
        for _ in range(2):
            await outage(world, 10, 10)
        first, second = (message.body.splitlines() for message in receiver.messages)
        assert first[1:] == ["  Severity: warning. Fix: flota service explain web"]
        assert second[0].startswith("Escalated: service web has 0 of 3 replicas")
        assert second[1:] == ["  Severity: critical. Fix: flota service explain web"]


@on_virtual_time
async def test_a_failed_update_is_one_alarm_and_one_incident():
    async with notified(url=PAGER) as (world, receiver):
        await start(world)
        await world.edit('task { container { image: "bad" } }', "web")
        await asyncio.sleep(300)
        cause, *consequences = alarms(receiver)
        assert {one.code: one.cause for one in consequences} == dict.fromkeys(
            ("service-replicas", "service-crashing"), cause.id
        )
        assert result(alarms(receiver))[1][0].startswith("FLOTA CRITICAL - 1 critical: the update of service web")
        assert "Consequence: service web has 0 of 1 replicas" in receiver.messages[-1].body
        await world.do(services.roll_back_service, "web")
        await asyncio.sleep(200)
        assert [message.kind for message in receiver.messages] == ["warning", "failure", "success"]
        assert len({message.incident for message in receiver.messages}) == 1


@on_virtual_time
async def test_an_update_that_was_rolled_back_does_not_explain_a_later_outage():
    async with notified() as (world, receiver):
        await start(world, "update { failure_action: FAILURE_ACTION_ROLLBACK }")
        await world.edit('task { container { image: "bad" } }', "web")
        await asyncio.sleep(200)
        await outage(world, 70, 0)
        assert [line[:18] for line in receiver.take()] == ["the update of serv", "service web has 0 "]


@pytest.mark.parametrize("url", [CHAT, PAGER])
@on_virtual_time
async def test_a_lost_node_is_reported_once_with_its_services(url):
    async with notified(url=url) as (world, receiver):
        for number in range(12):
            await start(world, ON_NODE1, f"web{number}")
        await lose_node1(world)
        await asyncio.sleep(100)
        receiver.lead()
        await asyncio.sleep(10)
        request = AcknowledgeProblemsRequest(reason="known", duration={"seconds": 3600})
        await world.do(acknowledgements.acknowledge, alarms(receiver)[:1], request)
        await asyncio.sleep(100)
        assert len(alarms(receiver)) == 12, "an acknowledgement hides no consequence"
        assert receiver.messages[0].body.count("Consequence: service web") == 5
        (line,) = receiver.take()
        await world.revive(next(iter(world.agents)))
        await asyncio.sleep(100)
        assert receiver.take() == [f"Resolved: {line}"]


@on_virtual_time
async def test_a_notifier_without_the_topic_of_the_cause_gets_the_consequence():
    async with notified("replicas") as (world, receiver):
        await start(world, ON_NODE1)
        await lose_node1(world)
        await asyncio.sleep(100)
        assert [line.partition(":")[0] for line in receiver.take()] == ["service web has 0 of 1 replicas"]


@on_virtual_time
async def test_a_consequence_that_outlasts_its_cause_gets_its_own_incident():
    async with notified(url=PAGER) as (world, receiver):
        await start(world, ON_NODE1)
        await lose_node1(world)
        await asyncio.sleep(100)
        await world.set_availability(next(iter(world.agents)), NodeAvailability.NODE_AVAILABILITY_PAUSE)
        await world.revive(next(iter(world.agents)))
        await asyncio.sleep(100)
        assert sorted(line[:14] for line in receiver.take()) == ["Resolved: node", "node node1 is ", "service web ha"]


@on_virtual_time
async def test_a_daemon_that_stays_stopped_is_reported_and_its_tasks_are_unknown():
    async with notified() as (world, receiver):

        def stop(node):
            node.status.state = NodeState.NODE_STATE_DISCONNECTED
            node.status.since.CopyFrom(timestamp(world.clock.now()))
            node.status.back_by.CopyFrom(timestamp(world.clock.now() + 300))

        async def after(seconds):
            await asyncio.sleep(seconds)
            web = world.service("web")
            status = status_of(web, world.tasks(web.id), world.store.nodes.get, world.clock.now())
            return replicas(web, status), [line[:29] for line in receiver.take()]

        await start(world, ON_NODE1)
        await world.change_node(next(iter(world.agents)), stop)
        assert await after(55) == ("1/1", [])
        receiver.lead()
        assert await after(15) == ("0/1 (1 unknown)", ["node node1 is disconnected: i"])
        await lose_node1(world)
        assert await after(100) == ("0/1", ["Escalated: node node1 is lost"])
