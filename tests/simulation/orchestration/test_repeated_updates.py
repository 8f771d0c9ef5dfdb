"""With default settings, further attempts with a bad version cost no more replicas than the first one did."""

import asyncio

import pytest

from flota.manager.clock import seconds
from flota.specs.rollout import updates
from flota.v1.types_pb2 import TaskState
from tests.simulation.orchestration.followed import Followed, followed
from tests.simulation.orchestration.test_waits import deploy, running, stack
from tests.simulation.scenes import on_virtual_time

CHANGES = {
    "another bad version": lambda spec: spec.task.container.env.append("TRY=2"),
    "a constraint": lambda spec: spec.task.placement.constraints.append("node.id!=none"),
    "the encoding of Docker's client": lambda spec: spec.task.resources.limits.SetInParent(),
}


class Swarm(Followed):
    """The image `app:bad` crashes after three seconds."""

    def lifetime(self, task_id):
        task = self.store.tasks.get(task_id)
        return seconds(task.running_since) + 3 - self.clock.now() if task.spec.container.image == "app:bad" else None

    def end_of(self, task_id):
        return TaskState.TASK_STATE_FAILED


@pytest.mark.parametrize("after", [2, 6, 10], ids=["in the first batch", "before the restart", "after the restart"])
@pytest.mark.parametrize("change", CHANGES)
@on_virtual_time
async def test_a_second_change_leaves_the_working_replicas_alone(change, after):
    async with followed(kind=Swarm) as world:
        await deploy(world, stack(web={"deploy": {"replicas": 3}}))
        web = world.service("shop_web").id
        await world.update(web, lambda spec: setattr(spec.task.container, "image", "app:bad"))
        await asyncio.sleep(after)
        assert ("app:bad" in running(world, "web")) == (after != 6)
        await world.update(web, CHANGES[change])
        await asyncio.sleep(40)
        assert updates.has_failed(world.service("shop_web"))
        assert running(world, "web").count("app:1") == 2
        assert (await deploy(world, stack(web={"image": "app:2", "deploy": {"replicas": 3}}))).end == "ok"
        assert running(world, "web") == ["app:2"] * 3
