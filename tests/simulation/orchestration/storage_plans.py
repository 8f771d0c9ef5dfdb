"""A simulated swarm to which tests deploy stacks with storage."""

import asyncio
import copy
from contextlib import asynccontextmanager
from unittest.mock import patch

from flota.manager.controllers.stacks import release
from flota.manager.leader import leader_loops
from flota.manager.volumes.tracking import bind_tracker
from flota.rpc.errors import FailedPrecondition
from flota.v1.stack_pb2 import DeployInput, StackEvent
from flota.v1.volume_transfers_pb2 import CheckTaskResponse
from tests.simulation.orchestration.followed import followed
from tests.simulation.orchestration.homes import set_swarm
from tests.unit.manager.problems.support import found


@asynccontextmanager
async def swarm():
    """Three nodes. Those in `world.with_path` have every bind source, which is shared unless in `world.local`."""

    async def check(node, task):
        if node.id not in world.with_path and not all(one.bind_create_source for one in task.spec.container.mounts):
            raise FailedPrecondition("there is no such path on this node")
        answer = copy.deepcopy(world.check_response)
        answer.shared_sources.extend(one.source for one in task.spec.container.mounts if node.id not in world.local)
        return answer

    with patch.object(leader_loops, "BindTracker", lambda *given: bind_tracker.BindTracker(*given[:2], check)):
        async with followed(nodes=3) as world:
            world.with_path, world.check_task = set(), check
            world.check_response, world.local = CheckTaskResponse(), set()
            await set_swarm(world)
            yield world


def file(volumes="a: {}, b: {}, c: {}", **services):
    listed = ", ".join(f'{name}: {{image: "app:1", {keys}}}' for name, keys in services.items())
    return f"{{services: {{{listed}}}, volumes: {{{volumes}}}}}"


async def deploy(world, *, prune=True, **services):
    """Deploy by hand, and return the warnings."""
    await world.submit("ApplyStack", DeployInput(spec=world.servers.stack_of(file(**services)), prune=prune))
    await asyncio.sleep(150)
    events = release.newest_run(world.store, "shop").events
    return "\n".join(one.text for one in events if one.kind == StackEvent.KIND_WARNING)


async def problems(world, code):
    return [one.text for one in await found(world.store, world.clock.now(), code)]


async def report(world, node_id, name="shop_a", **fields):
    await world.change_node(node_id, lambda node: node.description.volumes.add(name=name, **fields))
