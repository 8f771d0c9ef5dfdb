"""A stack records whose restart policy its files set, because a recovery must not repeat an at-most-once job."""

import asyncio

import pytest

from flota.v1.stack_pb2 import DeployInput
from tests.simulation.orchestration.storage_plans import file, swarm
from tests.simulation.scenes import on_virtual_time

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("keys", ["restart: 'no'", "deploy: {restart_policy: {condition: none}}"])
@on_virtual_time
async def test_a_restart_policy_is_explicit_until_a_file_defines_the_service_without_one(keys):
    async with swarm() as world:

        async def explicit_after(**services):
            await world.submit("ApplyStack", DeployInput(spec=world.servers.stack_of(file(**services))))
            await asyncio.sleep(100)
            return list(world.store.stacks.by_name("shop").explicit_restarts)

        assert await explicit_after(once=keys) == ["shop_once"]
        assert await explicit_after(other="") == ["shop_once"]
        assert await explicit_after(once="") == []
