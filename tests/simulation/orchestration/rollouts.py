"""Observe the replicas and the update state of a service during a rollout."""

import asyncio

from flota.specs.task_states import is_replica
from flota.v1.types_pb2 import UpdateStatus
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.releases import Releases


def versions_of_replicas(web: Releases) -> set[str]:
    return {one.task.spec.container.image for one in web.world.runs(web.id) if is_replica(one.task)}


UPDATING, PAUSED = UpdateStatus.STATE_UPDATING, UpdateStatus.STATE_PAUSED
COMPLETED, ROLLED_BACK = UpdateStatus.STATE_COMPLETED, UpdateStatus.STATE_ROLLBACK_COMPLETED


async def running(world: FaultySwarm, replicas=3, **flags) -> Releases:
    web = Releases(world)
    await web.create(replicas, **flags)
    await asyncio.sleep(30 if "release_command" in flags else 5)
    assert web.replicas() == {"app:1": replicas or len(world.machines)}
    return web


def untouched(web: Releases, count: int = 3) -> bool:
    """Whether the original replicas still run, and no others were ever created."""
    runs = [one for one in web.world.runs(web.id) if is_replica(one.task)]
    return len(runs) == count and all(one.ended is None for one in runs)
