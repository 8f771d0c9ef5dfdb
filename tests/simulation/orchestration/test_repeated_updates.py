"""With default settings, further attempts with a bad version cost no more replicas than the first one did."""

import asyncio
import copy

import pytest

from flota.manager.clocks.clock import seconds
from flota.manager.operations.services import services
from flota.specs.rollout import updates
from flota.v1.types_pb2 import TaskState
from tests.simulation.orchestration.default_stack import deploy, running, stack
from tests.simulation.orchestration.followed import Followed, followed
from tests.simulation.scenes import on_virtual_time

CHANGES = {
    "another bad version": lambda spec: spec.task.container.env.append("TRY=2"),
    "a constraint": lambda spec: spec.task.placement.constraints.append("node.id!=none"),
    "credentials": lambda spec: setattr(spec.task.container, "registry_auth", "a-login"),
    "the encoding of Docker's client": lambda spec: spec.task.ClearField("resources"),
}


class BadImageSwarm(Followed):
    """The image `app:bad` crashes after three seconds."""

    def lifetime(self, task_id):
        task = self.store.tasks.get(task_id)
        return seconds(task.running_since) + 3 - self.clock.now() if task.spec.container.image == "app:bad" else None

    async def update(self, service_id, change):
        spec = copy.deepcopy(self.store.services.get(service_id).spec)
        change(spec)
        assert spec != self.store.services.get(service_id).spec
        await self.do(services.update_service, service_id, spec, None)

    def end_of(self, task_id):
        return TaskState.TASK_STATE_FAILED


@pytest.mark.slow
@pytest.mark.parametrize("after", [2, 6, 10], ids=["in the first batch", "before the restart", "after the restart"])
@pytest.mark.parametrize("change", CHANGES)
@on_virtual_time
async def test_a_second_change_leaves_the_working_replicas_alone(change, after):
    async with followed(kind=BadImageSwarm) as world:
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


@pytest.mark.parametrize("restart", [{}, {"condition": "none"}, {"max_attempts": 1}])
@on_virtual_time
async def test_a_failed_version_that_another_client_sends_again_is_no_rollback_target(restart):
    async with followed(kind=BadImageSwarm) as world:
        policy = {"deploy": {"restart_policy": restart}}
        await deploy(world, stack(web=policy))
        assert (await deploy(world, stack(web=policy | {"image": "app:bad"}))).end == "fails"
        web = world.service("shop_web").id
        for change in ("the encoding of Docker's client", "another bad version"):
            await world.update(web, CHANGES[change])
            await asyncio.sleep(30)
            assert updates.has_failed(world.service("shop_web"))
        await world.do(services.roll_back_service, web)
        await asyncio.sleep(20)
        assert running(world, "web") == ["app:1"]


@pytest.mark.parametrize("pause", [0, 6])
@on_virtual_time
async def test_clients_that_take_turns_with_a_bad_version_leave_the_working_replica_alone(pause):
    async with followed(kind=BadImageSwarm) as world:
        await deploy(world, stack(web={"deploy": {"replicas": 2}}))
        assert (await deploy(world, stack(web={"image": "app:bad", "deploy": {"replicas": 2}}))).end == "fails"
        web = copy.deepcopy(world.service("shop_web"))
        for change in [CHANGES["the encoding of Docker's client"], lambda spec: spec.CopyFrom(web.spec)] * 2:
            await asyncio.sleep(pause)
            await world.update(web.id, change)
            await world.until(lambda: updates.has_failed(world.service("shop_web")), 200)
            assert "app:1" in running(world, "web")


def image(name):
    return lambda spec: setattr(spec.task.container, "image", name)


STEPS = {
    "bad": image("app:bad"),
    "good": image("app:2"),
    "next": image("app:3"),
    "stop": lambda spec: setattr(spec, "stopped", True),
    "start": lambda spec: setattr(spec, "stopped", False),
    "none": lambda spec: setattr(spec.replicated, "replicas", 0),
    "one": lambda spec: setattr(spec.replicated, "replicas", 1),
}


@pytest.mark.parametrize(
    ("history", "target"),
    [
        ("bad 9 stop 3 start 9", "app:1"),
        ("bad 9 stop 3 start 9 next", "app:1"),
        ("bad 1 stop 3 start 9 next", "app:1"),
        ("bad 1 none 3 one 9 next", "app:1"),
        ("stop 3 bad start 9 next", "app:1"),
        ("none 3 bad one 9 next", "app:1"),
        ("bad next", "app:1"),
        ("bad 9 rollback 12", ""),
        ("good 1 rollback 12", "app:2"),
        ("good 1 rollback next", "app:1"),
        ("good 1 rollback 12 rollback next", "app:1"),
        ("good 1 rollback 12 rollback 12 next", "app:2"),
        ("bad 9 stop 3 start 9 rollback 12", ""),
        ("good 1 stop 3 start 9 next", "app:2"),
        ("bad 9 good 12 stop 3 start next", "app:2"),
        ("good 12 rollback 12", "app:2"),
    ],
)
@on_virtual_time
async def test_only_a_proven_version_becomes_the_rollback_target(history, target):
    """A number in `history` lets so many seconds pass."""
    async with followed(kind=BadImageSwarm) as world:
        await deploy(world, stack(web={}))
        web = world.service("shop_web").id
        for step in history.split():
            if step.isdigit():
                await asyncio.sleep(int(step))
            elif step == "rollback":
                await world.do(services.roll_back_service, web)
            else:
                await world.update(web, STEPS[step])
        assert world.service("shop_web").previous_spec.task.container.image == target


@on_virtual_time
async def test_a_bad_update_of_a_sleeping_service_is_rolled_back():
    async with followed(kind=BadImageSwarm) as world:
        await deploy(world, stack(web={"deploy": {"update_config": {"failure_action": "rollback"}}}))
        web = copy.deepcopy(world.service("shop_web"))
        web.asleep_since.seconds = 1
        await world.store.update(lambda tx: tx.update(web))
        await world.until(lambda: not running(world, "web"))
        await world.update(web.id, STEPS["bad"])
        await world.until(lambda: updates.is_rolled_back(world.service("shop_web")))
        assert "app:1" in running(world, "web")
