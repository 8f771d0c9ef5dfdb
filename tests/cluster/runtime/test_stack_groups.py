"""The control group that a stack's containers share. The fixture `runtime` checks that no group is left."""

import asyncio

from flota.base.background import cancel
from flota.v1.types_pb2 import ResourceRequirements
from flota.worker.runtime.runtime import Runtime
from tests.cluster.runtime.world import RuntimeHost, eventually, output_of, running


def weights(world: RuntimeHost, stack: str) -> set[float]:
    """The CPU weights of the stack's containers and of its monitors, relative to the default."""
    return {
        int((group / name).read_text()) / default
        for group in world.groups()
        for name, default in (("cpu.weight", 100), ("cpu.shares", 1024))
        if group.name == f"stack-{stack}" and (group / name).exists()
    }


async def test_a_new_worker_manages_containers_inside_and_outside_of_stacks(
    world: RuntimeHost, runtime: Runtime
) -> None:
    half = ResourceRequirements(reservations={"nano_cpus": 500_000_000})
    stacks = ("shop", "shop", "bank", "", "../a b" * 60)
    made = [await running(runtime, world.container("sleep", "1000", stack=one, resources=half)) for one in stacks]
    # Simulate a container started by an earlier release, which ignores `in_stack_cgroup`.
    made[3].task.in_stack_cgroup, made[3].task.service_annotations.name = True, "shop"
    for one in made:
        await runtime.pause(one.id)
    await runtime.stop()
    await runtime.start()
    await runtime.adopt()

    assert len(await runtime.usage([one.id for one in made])) == len(made)
    assert all(runtime.is_paused(one.id) and runtime.memory.used(one.id) for one in made)
    shares = asyncio.create_task(runtime.maintain_shares(lambda: [one.task for one in made]))
    try:
        await eventually(lambda: (weights(world, "shop"), weights(world, "bank")) == ({2}, {1.5}))
        await runtime.remove(made[1].id)
        await runtime.remove(made[2].id)
        await eventually(lambda: (weights(world, "shop"), weights(world, "bank")) == ({1.5}, set()))
    finally:
        await cancel(shares)


async def test_containers_start_while_the_last_one_of_their_stack_is_removed(
    world: RuntimeHost, runtime: Runtime
) -> None:
    async def come_and_go() -> None:
        for _ in range(5):
            await output_of(world, runtime, one := world.container("true"))
            await runtime.remove(one.id)

    await asyncio.gather(come_and_go(), come_and_go())
