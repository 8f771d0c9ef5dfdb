"""Start-first updates in which the old task holds a resource that the new task needs, such as a host port."""

import pytest

from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import PortConfig, UpdateStatus
from tests.simulation.orchestration.web import Fewest, web
from tests.simulation.orchestration.world import World
from tests.simulation.virtual_time import run


def with_host_port(replicas: int = 1) -> ServiceSpec:
    spec = web(replicas, start_first=True)
    spec.endpoint.ports.add(target_port=80, published_port=9092, publish_mode=PortConfig.PUBLISH_MODE_HOST)
    return spec


def has_all(world: World, service_id: str, image: str) -> bool:
    service = world.store.services.get(service_id)
    images = {task.spec.container.image for task in world.up(service_id)}
    return service.update_status.state == UpdateStatus.STATE_COMPLETED and images == {image}


@pytest.mark.parametrize("what", ["host port", "place", "gpu", "global"])
def test_start_first_falls_back_to_stop_first_if_only_the_old_node_fits(what: str) -> None:
    async def story() -> None:
        async with World(70).alive(2) as world:
            spec = web(2, start_first=True)
            if what in ("host port", "global"):
                spec = with_host_port(2)
            if what == "place":
                spec.task.placement.max_replicas = 1
            if what == "gpu":
                spec.task.resources.reservations.generic.add(kind="gpu", count=2)
            if what == "global":
                getattr(spec, "global").SetInParent()
            web_id = await world.create(spec)
            await world.until(lambda: len(world.up(web_id)) == 2)
            old = {task.id for task in world.up(web_id)}
            fewest = Fewest(world, web_id)
            await world.update(web_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
            await world.until(fewest(lambda: has_all(world, web_id, "app:2")), 60)
            # A `max_replicas` place is freed by the stop request. Other resources are freed once the task has stopped.
            assert fewest.fewest == (2 if what == "place" else 1), "one at a time, as its parallelism says"
            for task in world.tasks(web_id):
                told = [decision.text for decision in task.decisions]
                if task.id in old:
                    assert any("stops first, as only node" in text for text in told), told
                else:
                    assert any(" first: only node" in text for text in told), told

    run(story())


def test_the_new_task_starts_first_if_another_node_fits_it() -> None:
    async def story() -> None:
        async with World(71).alive(4) as world:
            spec = with_host_port(3)
            spec.update.parallelism = 3
            web_id = await world.create(spec)
            await world.until(lambda: len(world.up(web_id)) == 3)
            fewest = Fewest(world, web_id)
            await world.update(web_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
            # Only one node is free, so the other new tasks wait until an old task has vacated its node.
            await world.until(fewest(lambda: has_all(world, web_id, "app:2")), 120)
            assert fewest.fewest == 3

    run(story())


def test_start_first_does_not_fall_back_to_stop_first_for_cpu_or_memory() -> None:
    async def story() -> None:
        async with World(72).alive(1, cpus=4) as world:
            spec = web(1, start_first=True)
            spec.task.resources.reservations.nano_cpus = 3 * 10**9
            web_id = await world.create(spec)
            await world.until(lambda: len(world.up(web_id)) == 1)
            fewest = Fewest(world, web_id)
            await world.update(web_id, lambda spec: setattr(spec.task.container, "image", "app:2"))
            with pytest.raises(AssertionError, match="not within"):
                await world.until(fewest(lambda: has_all(world, web_id, "app:2")), 120)
            await world.add_node(cpus=4)
            await world.until(fewest(lambda: has_all(world, web_id, "app:2")), 60)
            assert fewest.fewest == 1

    run(story())
