"""Tests which task gets a writer lease from the leader, and when the leader considers a lease expired."""

import asyncio

from flota.manager.clock import SystemClock
from flota.manager.orchestrator.reaper import may_go
from flota.manager.volumes.leases import WriterLeases
from flota.manager.volumes.leases.rules import Grants, is_free_for
from flota.specs.volumes.copies import margin
from flota.v1.types_pb2 import TaskState
from tests.simulation.volumes.managers import only_manager
from tests.unit.manager.volumes.swarm import Volumes

MOUNT = "copies=3,lease=20s"


async def test_only_a_task_on_the_home_gets_the_lease():
    swarm = await Volumes().fill(MOUNT)
    assert is_free_for(await swarm.add_task("a"), swarm.store)
    assert not is_free_for(await swarm.add_task("b"), swarm.store)


async def test_no_task_gets_the_lease_while_a_task_on_another_node_holds_it():
    swarm = await Volumes().fill(MOUNT)
    await swarm.add_task("b", holds_lease=True)
    assert not is_free_for(await swarm.add_task("a"), swarm.store)


async def test_a_lease_expires_after_its_margin_and_is_never_granted_again():
    swarm, grants = await Volumes().fill(MOUNT), Grants(set())
    task = await swarm.add_task("a", holds_lease=True)
    assert grants.grant(task, swarm.store, 100)
    expiry = 120 + margin(20)
    for _ in range(2):
        assert grants.overdue([task], swarm.store, expiry - 0.1) == []
        assert grants.grant(task, swarm.store, expiry - 0.1)
        expiry = expiry - 0.1 + 20 + margin(20)
    assert grants.overdue([task], swarm.store, expiry - 0.1) == []
    assert grants.overdue([task], swarm.store, expiry) == [task]
    assert not grants.withdraw(task, expiry - 0.1)
    assert grants.withdraw(task, expiry)
    assert not grants.grant(task, swarm.store, expiry)


async def test_a_renewal_does_not_wait_for_the_write_of_another_tasks_first_lease(monkeypatch):
    swarm = await Volumes().fill(MOUNT)
    holder, new = await swarm.add_task("a", holds_lease=True), await swarm.add_task("a")
    leases = WriterLeases(swarm.store, SystemClock(), lambda: 1, only_manager(swarm.store))
    running = asyncio.create_task(leases.run())
    with monkeypatch.context() as patch:
        patch.setattr(swarm.store._proposer, "propose", lambda _: asyncio.Event().wait())
        assert await asyncio.wait_for(leases.renew("a", [new.id, holder.id]), 30) == [holder.id]
    assert await leases.renew("a", [new.id, holder.id]) == [new.id, holder.id]
    running.cancel()


async def test_the_task_of_a_removed_node_is_kept_while_it_holds_a_lease():
    swarm = await Volumes().fill(MOUNT)
    for holds_lease in (True, False):
        task = await swarm.add_task("gone", holds_lease=holds_lease, desired_state=TaskState.TASK_STATE_REMOVE)
        assert may_go(task, node=None) is not holds_lease
