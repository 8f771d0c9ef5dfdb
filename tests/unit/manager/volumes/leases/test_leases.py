"""Tests which task gets a writer lease from the leader, and when the leader considers a lease expired."""

import asyncio

import pytest

from flota.base.background import cancel
from flota.manager.clocks.clock import SystemClock
from flota.manager.orchestrator.reaper import may_go
from flota.manager.volumes.leases import WriterLeases
from flota.manager.volumes.leases.extensions import LeaseExtensions
from flota.manager.volumes.leases.rules import Grants, acquire, end, is_free_for
from flota.rpc.errors import Unavailable
from flota.specs.volumes.copies import margin
from flota.v1.raft_pb2 import Entry
from flota.v1.types_pb2 import NodeState, TaskState
from flota.v1.volume_copies_pb2 import GetLastExtensionResponse
from tests.simulation.scenes import on_virtual_time
from tests.simulation.volumes.managers import member, only_manager
from tests.unit.manager.volumes.swarm import DOWN, Volumes

MOUNT = "copies=3,lease=20s"


@on_virtual_time
async def test_only_a_task_on_the_home_gets_the_lease():
    swarm = await Volumes().fill(MOUNT)
    assert is_free_for(await swarm.add_task("a"), swarm.store)
    assert not is_free_for(await swarm.add_task("b"), swarm.store)


@on_virtual_time
async def test_no_task_gets_the_lease_while_a_task_on_another_node_holds_it():
    swarm = await Volumes().fill(MOUNT)
    await swarm.add_task("b", holds_lease=True)
    assert not is_free_for(await swarm.add_task("a"), swarm.store)


@on_virtual_time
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


@on_virtual_time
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


@on_virtual_time
async def test_the_task_of_a_removed_node_is_kept_while_it_holds_a_lease():
    swarm = await Volumes().fill(MOUNT)
    for holds_lease in (True, False):
        task = await swarm.add_task("gone", holds_lease=holds_lease, desired_state=TaskState.TASK_STATE_REMOVE)
        assert may_go(task, node=None) is not holds_lease


@pytest.mark.parametrize(("mount", "is_free"), [(MOUNT, True), ("copies=3", False)])
@on_virtual_time
async def test_any_node_may_lease_a_volume_without_a_home_although_other_tasks_wait(mount, is_free):
    swarm = await Volumes().fill(mount)
    await swarm.store.update(lambda tx: tx.remove(swarm.home))
    await swarm.add_task("a")
    assert is_free_for(await swarm.add_task("b"), swarm.store) == is_free


@pytest.mark.parametrize(
    ("node", "fields", "acquires"),
    [
        ("a", {"desired_state": "TASK_STATE_COMPLETE"}, True),
        ("a", {"desired_state": "TASK_STATE_SHUTDOWN"}, False),
        ("a", {"holds_lease": True}, False),
        ("b", {}, False),
    ],
)
@on_virtual_time
async def test_the_transaction_checks_again_that_a_task_may_take_its_lease(node, fields, acquires):
    swarm = await Volumes().fill(MOUNT)
    task = await swarm.add_task(node, **fields)
    await swarm.store.update(lambda tx: [acquire(tx, id) for id in ("deleted", task.id)])
    stored = swarm.store.tasks.get(task.id)
    assert stored.holds_lease if acquires else stored == task


@on_virtual_time
async def test_a_task_is_marked_as_lost_once():
    swarm = await Volumes().fill(MOUNT)
    task = await swarm.add_task("a")
    await swarm.store.update(lambda tx: [end(tx, id, "expired", 100) for id in ("deleted", task.id)])
    await swarm.store.update(lambda tx: end(tx, task.id, "again", 200))
    status = swarm.store.tasks.get(task.id).status
    assert (status.state, status.error, status.lost) == (TaskState.TASK_STATE_FAILED, "expired", True)
    assert status.causes == [status.CAUSE_LEASE_EXPIRED]
    assert status.timestamp.seconds == status.applied_at.seconds == 100


@pytest.mark.parametrize(
    ("node", "state", "is_timed"),
    [
        ("a", "STARTING", False),
        ("b", "STARTING", True),
        ("c", "STARTING", True),
        ("removed", "STARTING", True),
        ("b", "RUNNING", False),
    ],
)
@on_virtual_time
async def test_a_task_that_waits_for_its_lease_expires_only_while_its_node_is_away(node, state, is_timed):
    swarm, grants = await Volumes().fill(MOUNT), Grants(set())
    await swarm.set_state("b", DOWN)
    await swarm.set_state("c", NodeState.NODE_STATE_DISCONNECTED, back_by={"seconds": 1})
    task = await swarm.add_task(node, status={"state": f"TASK_STATE_{state}"})
    assert [bool(grants.overdue([task], swarm.store, now)) for now in (100, 125)] == [False, is_timed]


@on_virtual_time
async def test_a_withdrawal_outlasts_new_timers_until_its_task_has_ended():
    swarm = await Volumes().fill(MOUNT)
    task = await swarm.add_task("a", holds_lease=True)
    withdrawn = {task.id, "ended"}
    assert Grants(withdrawn).overdue([task], swarm.store, 0) == [task]
    assert withdrawn == {task.id}


class Leader(Volumes):
    """The first of two managers. The second has extended no lease, and takes `answer_time` to say so."""

    term, answer_time = 1, 0

    async def start(self):
        await self.fill(MOUNT)
        self.raft = member(1, [1, 2])
        self.extensions = LeaseExtensions(self.store, lambda: self.raft, self.ask)
        self.leases = WriterLeases(self.store, SystemClock(), lambda: self.term, self.extensions)
        self.running = asyncio.create_task(self.leases.run())
        await asyncio.sleep(10)
        self.holder = await self.add_task("a", holds_lease=True)
        return self

    async def ask(self, voter, node_id):
        assert voter.raft_id == 2
        await asyncio.sleep(self.answer_time)
        return GetLastExtensionResponse(raft_id=2, seconds_ago=1000)

    async def renew(self):
        return await self.leases.renew("a", [self.holder.id])

    async def has_ended_after(self, seconds):
        await asyncio.sleep(seconds)
        assert not self.running.done()
        return self.store.tasks.get(self.holder.id).status.lost


@on_virtual_time
async def test_a_node_renews_and_extends_only_its_own_valid_leases_and_needs_no_write(monkeypatch):
    leader = await Leader().start()
    asked = ["deleted", leader.holder.id, (await leader.add_task("b")).id]
    monkeypatch.setattr(leader.store, "batch", None)
    for node, held in (("a", [leader.holder.id]), ("b", [])):
        assert await leader.leases.renew(node, asked) == leader.extensions.extend(node, asked).task_ids == held
        assert leader.extensions.last_extension(node).seconds_ago == (0 if held else 10)
    await leader.change(leader.home, node_id="b")
    assert await leader.renew() == []


@on_virtual_time
async def test_a_renewal_needs_a_confirmed_leader_whose_timers_run_in_this_term(monkeypatch):
    leader = await Leader().start()

    async def learn_of_next_term():
        leader.term = 2

    monkeypatch.setattr(leader.store, "catch_up", learn_of_next_term)
    with pytest.raises(Unavailable):
        await leader.renew()
    monkeypatch.undo()
    leader.term = None
    await asyncio.sleep(1)
    with pytest.raises(Unavailable):
        await leader.renew()
    leader.term = 3
    await asyncio.sleep(1)
    assert await leader.renew()
    await cancel(leader.running)
    with pytest.raises(Unavailable):
        await leader.renew()
    leader.running = asyncio.create_task(leader.leases.run())
    assert await leader.has_ended_after(26)


@pytest.mark.parametrize("event", ["", "renewal", "term", "membership"])
@on_virtual_time
async def test_the_timer_restarts_for_what_happens_while_the_managers_are_asked(event):
    leader = await Leader().start()
    leader.answer_time = 2
    assert not await leader.has_ended_after(26)
    if event == "renewal":
        await leader.renew()
    elif event == "term":
        leader.term = 2
    elif event == "membership":
        leader.raft = member(1, [1])
    assert await leader.has_ended_after(24) == (not event)
    assert await leader.has_ended_after(6)


@on_virtual_time
async def test_a_leader_that_is_deposed_before_its_write_ends_no_task(monkeypatch):
    leader = await Leader().start()
    update = leader.store.update

    async def update_when_deposed(change):
        leader.term = None
        await update(change)

    monkeypatch.setattr(leader.store, "update", update_when_deposed)
    assert not await leader.has_ended_after(30)


@on_virtual_time
async def test_only_voters_with_a_settled_membership_extend_leases_or_confirm_their_end():
    leader = await Leader().start()
    extensions = leader.extensions
    leader.raft.conf.members.add(raft_id=3)
    extensions.extend("a", [leader.holder.id])
    await asyncio.sleep(5)
    assert [await extensions.none_since("a", since) for since in (9.9, 10)] == [False, True]
    extensions.extend("a", [leader.holder.id])
    assert [await extensions.none_since("a", since) for since in (14.9, 15)] == [False, True]
    leader.raft.log.append([Entry(index=1, term=1, type=Entry.TYPE_CONF_CHANGE)])
    for raft in (leader.raft, None):
        leader.raft = raft
        assert not await extensions.none_since("a", 10)
        with pytest.raises(Unavailable):
            extensions.extend("a", [])
    with pytest.raises(Unavailable):
        extensions.last_extension("a")


@pytest.mark.parametrize(("term", "is_renewed"), [(1, False), (3, True)])
@on_virtual_time
async def test_a_lease_is_not_renewed_while_the_end_of_its_task_may_still_be_committed(monkeypatch, term, is_renewed):
    leader = await Leader().start()

    async def leave_in_log(change):
        leader.term = None
        raise Unavailable("this manager cannot write to its disk")

    monkeypatch.setattr(leader.store, "update", leave_in_log)
    await asyncio.sleep(30)
    monkeypatch.setattr(leader.store, "update", lambda change: asyncio.Event().wait())
    leader.term = term
    await asyncio.sleep(1)
    assert bool(await leader.renew()) == is_renewed
