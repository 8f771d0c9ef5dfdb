"""`stack rm` stops a service after the services that depend on it."""

import asyncio
import copy

import pytest

from flota.manager.control.servicer import Control
from flota.stacks.changes import REMOVE, removal_changes
from flota.stacks.model import StackState
from flota.v1.objects_pb2 import Service
from flota.v1.stack_pb2 import DeployInput, RemoveStackRequest
from tests.simulation.orchestration.followed import followed
from tests.unit.worker.node import virtual

FILE = """
services:
  db: {image: app}
  queue: {image: app, depends_on: [db]}
  worker: {image: app, depends_on: [db, queue]}
  other: {image: app}
"""


@pytest.mark.parametrize("detach", [False, True])
@virtual
async def test_dependents_stop_first_across_failovers(detach):
    async with followed() as world:
        await world.submit("ApplyStack", DeployInput(spec=world.servers.stack_of(FILE)))
        await asyncio.sleep(30)
        world.faults.stop = (10, 10)
        control = Control(world.store, world.clock, world.rng, list)
        await control.RemoveStack(RemoveStackRequest(name="shop", options={"detach": detach}), None)
        await asyncio.sleep(5)
        for left in (["shop_db", "shop_queue"], ["shop_db"], []):
            assert sorted(service.spec.annotations.name for service in world.store.services) == left
            await world.change_leader()
            await asyncio.sleep(10)
        assert not world.running()


@pytest.mark.parametrize("with_volumes", [False, True])
@virtual
async def test_an_implicit_volume_is_said_to_stay_only_if_it_does(with_volumes):
    async with followed() as world:
        await world.submit("ApplyStack", DeployInput(spec=world.servers.stack_of(FILE)))
        await asyncio.sleep(30)
        service = copy.deepcopy(world.store.services.by_name("shop_db"))
        service.implicit_volumes["/data"] = "shop_db.data-0123456789ab"
        await world.store.update(lambda tx: tx.update(service))
        control = Control(world.store, world.clock, world.rng, list)
        answer = await control.RemoveStack(RemoveStackRequest(name="shop", with_volumes=with_volumes), None)
        assert ("stay in volume shop_db.data-" in str(world.store.stack_runs.get(answer.run_id))) != with_volumes


def test_cycles_and_missing_dependencies_do_not_prevent_the_removal():
    needs = {"a": "b", "b": "a", "c": "gone"}
    services = {name: Service(id=name, spec={"depends_on": [{"service": other}]}) for name, other in needs.items()}
    changes = removal_changes(StackState(services=services), detach=True)
    assert [(change.action, change.name) for change in changes[:-1]] == [(REMOVE, name) for name in "cab"]
