"""The leader and the workers keep no in-memory references to removed objects."""

import asyncio
import gc

import pytest

from flota.v1.objects_pb2 import Network
from tests.leftovers import tables_naming
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.stories import story
from tests.simulation.orchestration.verdicts import COMPLETED, new_image, verdict

_PACKAGES = ("flota.manager.", "flota.worker.")


def remembering(keys: set[str]) -> set[str]:
    gc.collect()
    owners = [one for one in gc.get_objects() if str(type(one).__module__).startswith(_PACKAGES)]
    return tables_naming(owners, keys)


@pytest.mark.slow
@story(3)
async def test_removed_services_and_networks_leave_no_references_in_memory(world: FaultySwarm) -> None:
    # The swarm of an earlier test may still be in memory, and the same seed would give the same ids.
    world.rng.seed("short-lived")
    network = Network(id="short-lived-network")
    network.spec.annotations.name = "short-lived"
    await world.store.update(lambda tx: tx.create(network))
    specs = [world.spec("short-lived-web", 2), world.spec("short-lived-agent", None), world.job("short-lived-job")]
    specs[0].depends_on.add(service="short-lived-job")
    for spec in specs:
        spec.task.networks.add(target=network.id)
    services = [await world.create(spec) for spec in specs]
    await world.until(lambda: len(world.up(services[0])) == 2)
    await new_image(world, services[0], "app:2")
    assert await verdict(world, services[0]) == COMPLETED
    names = [spec.annotations.name for spec in specs]
    keys = {network.id, *services, *names, *(task.id for task in world.store.tasks)}
    assert remembering(keys)

    for service_id in services:
        await world.remove(service_id)
    await world.until(lambda: not list(world.store.tasks))
    await world.store.update(lambda tx: tx.remove(tx.networks.get(network.id)))
    await asyncio.sleep(700)
    assert remembering(keys) == set()
