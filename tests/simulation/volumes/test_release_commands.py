"""A release command with its service's volume, beside moves, leases and lost nodes. promises.py checks the writers."""

import asyncio
import copy

import pytest

from flota.manager.access.owners import caller_of
from flota.manager.operations import Operations
from flota.manager.operations.services import services
from flota.specs.task_states import is_release, is_replica
from flota.v1.types_pb2 import NodeState, UpdateStatus
from flota.v1.users_pb2 import Owner
from tests.simulation.orchestration.homes import DRAIN
from tests.simulation.volumes.stories import home, until, with_volume

pytestmark = pytest.mark.slow
COPIED = "copies=2,every=2s,on-loss=copy,lease=5s"


async def update(world, db, *, version="2", constraint="", command="migrate") -> None:
    spec = copy.deepcopy(world.store.services.get(db).spec)
    spec.task.container.env[:], spec.release.command[:] = [f"VERSION={version}"], [command] if command else []
    spec.task.placement.constraints[:] = [constraint] if constraint else []
    spec.update.deadline.seconds = 40
    with Operations(world.store, world.clock, world.rng).begin(caller_of(Owner(), "")) as op:
        await op.commit(lambda tx: services.update_service(tx, op, db, spec))


def commands(world, db):
    return [one for one in world.runs(db) if is_release(one.task)]


def replicas(world, db):
    """The node and the variables of each running replica."""
    return [(one.machine.id, *one.task.spec.container.env) for one in world.programs(db) if is_replica(one.task)]


async def begun(world, db, **changes):
    await update(world, db, **changes)
    await until(lambda: commands(world, db))
    return commands(world, db)[0]


def status(world, db):
    return world.store.services.get(db).update_status


@with_volume(COPIED)
async def test_a_command_shares_the_lease_of_the_replica(world, db):
    first = home(world).node_id
    command = await begun(world, db)
    await asyncio.sleep(20)
    assert (command.machine.id, command.ended, replicas(world, db)) == (first, None, [(first,)])
    command.machine.kernel.end(command.task.id, 0)
    await until(lambda: replicas(world, db) == [(first, "VERSION=2")])


@with_volume("on-loss=wait")
async def test_a_drain_moves_the_volume_after_the_command(world, db):
    first = home(world).node_id
    command = await begun(world, db)
    await world.change_node(first, lambda node: setattr(node.spec, "availability", DRAIN))
    await asyncio.sleep(20)
    assert (command.ended, home(world).node_id) == (None, first)
    command.machine.kernel.end(command.task.id, 0)
    await until(lambda: home(world).node_id != first and replicas(world, db) == [(home(world).node_id, "VERSION=2")])
    assert len(commands(world, db)) == 1


@with_volume("on-loss=wait")
async def test_a_command_runs_on_the_home_before_a_new_constraint_moves_it(world, db):
    first = home(world).node_id
    other = next(one.id for one in world.machines if one.id != first)
    await update(world, db, version="1", constraint=f"node.id=={first}", command="")
    await until(lambda: replicas(world, db) == [(first, "VERSION=1")])
    command = await begun(world, db, constraint=f"node.id=={other}")
    assert command.machine.id == first
    command.machine.kernel.end(command.task.id, 0)
    await until(lambda: replicas(world, db) == [(other, "VERSION=2")])


@with_volume(COPIED)
async def test_a_failover_ends_the_command_and_does_not_repeat_it(world, db):
    command = await begun(world, db)
    await command.machine.lose_power()
    await until(lambda: home(world).node_id != command.machine.id and replicas(world, db) == [(home(world).node_id,)])
    await until(lambda: status(world, db).state == UpdateStatus.STATE_PAUSED)
    assert ("may have run" in status(world, db).message, len(commands(world, db))) == (True, 1)


@with_volume(COPIED)
async def test_a_command_follows_a_failover(world, db):
    first = world.machine(home(world).node_id)
    await first.lose_power()
    await until(lambda: world.store.nodes.get(first.id).status.state != NodeState.NODE_STATE_READY)
    command = await begun(world, db)
    assert command.machine.id == home(world).node_id != first.id


@with_volume("on-loss=wait")
async def test_a_command_does_not_run_without_a_home_that_is_down(world, db):
    first = world.machine(home(world).node_id)
    await first.lose_power()
    await asyncio.sleep(30)
    await update(world, db)
    await until(lambda: status(world, db).state == UpdateStatus.STATE_PAUSED)
    assert (commands(world, db), home(world).node_id) == ([], first.id)
    assert "volume data" in status(world, db).message
