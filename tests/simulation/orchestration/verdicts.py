"""Start updates and wait for their results."""

from flota.v1.types_pb2 import UpdateConfig, UpdateStatus

PAUSE, CONTINUE, ROLLBACK = (
    UpdateConfig.FAILURE_ACTION_PAUSE, UpdateConfig.FAILURE_ACTION_CONTINUE, UpdateConfig.FAILURE_ACTION_ROLLBACK,
)  # fmt: skip
PAUSED, COMPLETED = UpdateStatus.STATE_PAUSED, UpdateStatus.STATE_COMPLETED
ROLLED_BACK = UpdateStatus.STATE_ROLLBACK_COMPLETED


def status(world, service_id):
    return world.store.services.get(service_id).update_status


def images(world, service_id):
    return sorted(task.spec.container.image for task in world.up(service_id))


async def running(world, spec, count):
    service_id = await world.create(spec)
    await world.until(lambda: len(world.up(service_id)) == count)
    return service_id


async def new_image(world, service_id, image):
    await world.update(service_id, lambda spec: setattr(spec.task.container, "image", image))


async def verdict(world, service_id, within=300):
    ends = (PAUSED, COMPLETED, ROLLED_BACK, UpdateStatus.STATE_ROLLBACK_PAUSED)
    await world.until(lambda: status(world, service_id).state in ends, within)
    return status(world, service_id).state


async def step(world, service_id, to):
    await world.change(service_id, lambda service: service.CopyFrom(to(service, world.clock.now())))
