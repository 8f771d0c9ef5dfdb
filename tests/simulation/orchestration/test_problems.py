"""The leader's list of problems on virtual time: delays, changes of leader, acknowledgements and writes."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from flota.manager.operations.swarm import acknowledgements
from flota.manager.problems import catalogue
from flota.manager.problems.loop import Problems
from flota.manager.problems.model import each_service
from flota.specs.messages.problems import is_advice, state_word
from flota.v1.problems_pb2 import AcknowledgeProblemsRequest, PastProblem
from tests.simulation.orchestration.scheduled import jobs
from tests.simulation.scenes import on_virtual_time

ONE_PER_NODE = "task { placement { max_replicas: 1 } }"


class Leader:
    def __init__(self, world):
        self.world, self.task = world, None

    def take_over(self):
        if self.task is not None:
            self.task.cancel()
        self.problems = Problems(self.world.store, self.world.clock)
        self.task = asyncio.create_task(self.problems.run())

    def listed(self):
        return [one for one in self.problems.latest.problems if not is_advice(one)]

    async def states_after(self, seconds):
        await asyncio.sleep(seconds)
        return [state_word(one) for one in self.listed()]

    async def acknowledge(self, seconds):
        request = AcknowledgeProblemsRequest(reason="known", duration={"seconds": seconds})
        await self.world.do(acknowledgements.acknowledge, self.listed(), request)

    async def scale(self, replicas):
        await self.world.edit(f"replicated {{ replicas: {replicas} }}", "web")


@asynccontextmanager
async def short_of_a_replica():
    async with jobs(2, 1) as world:
        world.lasts = 1e9
        leader = Leader(world)
        leader.take_over()
        await world.add(f"replicated {{ replicas: 3 }} {ONE_PER_NODE}", "web")
        try:
            yield world, leader
        finally:
            leader.task.cancel()


@on_virtual_time
async def test_a_problems_start_time_and_acknowledgement_survive_a_failover():
    async with short_of_a_replica() as (_, leader):
        assert await leader.states_after(40) == ["pending"]
        since = leader.listed()[0].since
        leader.take_over()
        assert await leader.states_after(30) == ["active"]
        await leader.acknowledge(600)
        leader.take_over()
        assert await leader.states_after(590) == ["acknowledged"]
        assert await leader.states_after(15) == ["active"]
        assert abs(leader.listed()[0].since.ToMilliseconds() - since.ToMilliseconds()) <= 1


@on_virtual_time
async def test_an_acknowledgement_outlasts_flapping_but_not_the_end_of_its_problem():
    async with short_of_a_replica() as (world, leader):
        await asyncio.sleep(100)
        await leader.acknowledge(86400)
        for absent, state in ((15, "acknowledged"), (60, "pending")):
            await leader.scale(2)
            assert await leader.states_after(absent) == []
            await leader.scale(3)
            assert await leader.states_after(5) == [state]
        await leader.scale(2)
        await asyncio.sleep(60)
        assert all(map(is_advice, world.store.problems))


@on_virtual_time
async def test_an_acknowledged_warning_does_not_hide_an_outage():
    async with short_of_a_replica() as (world, leader):
        await asyncio.sleep(100)
        await leader.acknowledge(86400)
        for node_id in world.agents:
            await world.change_node(node_id, lambda node: setattr(node.spec, "availability", "NODE_AVAILABILITY_DRAIN"))
        await asyncio.sleep(100)
        assert [state_word(one) for one in leader.listed() if one.code == "service-replicas"] == ["active"]


@on_virtual_time
async def test_a_lasting_problem_causes_no_further_writes():
    async with short_of_a_replica() as (world, leader):
        await asyncio.sleep(100)
        index = world.store.index
        leader.take_over()
        assert await leader.states_after(3600) == ["active"]
        assert world.store.index == index


@on_virtual_time
async def test_a_rule_that_raises_is_a_problem_and_hides_no_other():
    def defective(view, service):
        raise KeyError("s3cret")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(catalogue, "SERVICE_RULES", [each_service(defective), *catalogue.SERVICE_RULES])
        async with short_of_a_replica() as (_, leader):
            await asyncio.sleep(100)
            assert [one.code for one in leader.listed()] == ["check-failed", "service-replicas"]
            assert "s3cret" not in str(leader.listed())


@on_virtual_time
async def test_the_history_keeps_start_and_end_through_changes_of_leader():
    async with short_of_a_replica() as (world, leader):
        began = world.clock.now()
        await asyncio.sleep(100)
        leader.take_over()
        await asyncio.sleep(100)
        await leader.scale(2)
        await asyncio.sleep(5)
        leader.take_over()
        await asyncio.sleep(100)
        (entry,) = world.store.table(PastProblem)
        assert (entry.code, entry.name, entry.occurrences) == ("service-replicas", "web", 1)
        assert (entry.start.seconds - began, entry.end.seconds - began) == pytest.approx((0, 200), abs=3)
