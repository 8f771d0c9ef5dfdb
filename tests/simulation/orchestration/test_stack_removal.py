"""`stack rm` stops a service after the services that depend on it."""

import asyncio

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


def test_cycles_and_missing_dependencies_do_not_prevent_the_removal():
    needs = {"a": "b", "b": "a", "c": "gone"}
    services = {name: Service(id=name, spec={"depends_on": [{"service": other}]}) for name, other in needs.items()}
    changes = removal_changes(StackState(services=services), detach=True)
    assert [(change.action, change.name) for change in changes[:-1]] == [(REMOVE, name) for name in "cab"]
