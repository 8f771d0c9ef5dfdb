"""Backups after a change of the state or a restore in place, and the undoing of that restore."""

import asyncio
import copy
from itertools import pairwise

import pytest

from flota.manager.clocks.clock import timestamp
from flota.manager.problems.model import CRITICAL, WARNING
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound
from flota.specs.volumes.backup_syntax import parse_backup
from flota.specs.volumes.volume_labels import SINGLE_FILES
from flota.v1.backups_pb2 import BackUpResponse, RestoreVolumeRequest, UndoRestoreRequest
from flota.v1.objects_pb2 import Secret
from tests.unit.manager.problems.support import found
from tests.unit.manager.volumes.backups.swarm import HOUR, Restores, in_virtual_time

IN_PLACE = RestoreVolumeRequest(location={"volume": "data"}, name="data", in_place=True)


async def plan_swarm_backup(swarm):
    async def save(request, history):
        began = timestamp(swarm.clock.now())
        made = await swarm.ask("", "", request, BackUpResponse)
        made.snapshot.time.CopyFrom(began)
        return made

    swarm.jobs._save_swarm = save
    target = copy.deepcopy(swarm.store.backup_targets.by_name("nas"))
    target.swarm.CopyFrom(parse_backup("schedule=@daily,keep-last=7"))
    await swarm.put(target)


async def change(swarm):
    name = f"secret{swarm.store.index}"
    await swarm.put(Secret(id=name, spec={"annotations": {"name": name}}))


async def problems(swarm):
    return {one.code: one.severity for one in await found(swarm.store, swarm.clock.now()) if one.topic == "backup"}


@in_virtual_time
async def test_changes_are_backed_up_at_a_bounded_rate_and_under_their_own_retention(swarm):
    await plan_swarm_backup(swarm)
    async with swarm.leading():
        for _ in range(200):
            await asyncio.sleep(1)
            await change(swarm)
        last_change = swarm.clock.now()
        await asyncio.sleep(600)
    times = [at for at, _, _ in swarm.asked]
    assert {round(later - earlier) for earlier, later in pairwise(times)} == {30}
    assert times[-2] <= last_change <= times[-1]
    assert {(one.scheduled_by, one.plan.keep_last) for _, _, one in swarm.asked} == {("changes", 5)}


@in_virtual_time
async def test_a_new_leader_backs_up_a_change_made_during_the_last_backup_but_ignores_new_tasks(swarm):
    await plan_swarm_backup(swarm)
    await swarm.create()
    swarm.takes = 10
    async with swarm.leading():
        await asyncio.sleep(5)
        await change(swarm)
        await asyncio.sleep(10)
    for slot in (1, 2):
        await swarm.add_task("shop_db", slot, "m1")
        async with swarm.leading():
            await asyncio.sleep(100)
        assert len(swarm.asked) == 2


@in_virtual_time
async def test_a_failure_is_a_warning_until_a_scheduled_backup_fails(swarm):
    await plan_swarm_backup(swarm)
    swarm.answers = False
    async with swarm.leading():
        await asyncio.sleep(200)
    assert (len(swarm.asked), await problems(swarm)) == (3, {"backup-failed": WARNING})
    await asyncio.sleep(24 * HOUR)
    async with swarm.leading():
        await asyncio.sleep(10)
        assert await problems(swarm) == {"backup-failed": CRITICAL}
        swarm.answers = True
        await asyncio.sleep(310)
    assert not await problems(swarm)


@in_virtual_time
async def test_volume_backups_without_a_backup_of_the_swarm_are_a_problem(swarm):
    await swarm.holder("w1", "data")
    assert not await problems(swarm)
    await swarm.back_up()
    assert await problems(swarm) == {"swarm-backup-missing": WARNING}
    await plan_swarm_backup(swarm)
    assert not await problems(swarm)


@in_virtual_time
async def test_the_backup_after_an_in_place_restore_needs_no_plan_and_survives_a_leader_change(swarm):
    nodes = Restores(swarm)
    await swarm.holder("w1", "data")
    await swarm.back_up()
    swarm.answers = False
    async with nodes.leading():
        await swarm.calls.RestoreVolume(IN_PLACE, None)
        await asyncio.sleep(2)
    assert len(swarm.asked) == 2
    swarm.answers = True
    async with nodes.leading():
        await asyncio.sleep(600)
    assert (len(swarm.asked), swarm.status.unsaved_restore, swarm.status.error) == (3, "", "")


@in_virtual_time
async def test_an_undo_puts_back_the_whole_set_or_nothing(swarm):
    async def undo(name):
        return await swarm.calls.UndoRestore(UndoRestoreRequest(name=name), None)

    kept = ["data.replaced-1", "wal.replaced-1"]
    await swarm.holder("w1", "data", "wal", *kept, "data.replaced-2", "moved.replaced-3")
    await swarm.create("data.replaced-2")
    for name, error, text in (
        ("data", InvalidArgument, "replaced-TIME"),
        ("data.replaced-9", NotFound, "no such volume"),
        ("data.replaced-2", FailedPrecondition, "in use by service shop_db"),
        ("moved.replaced-3", FailedPrecondition, "first move it there"),
    ):
        with pytest.raises(error, match=text):
            await undo(name)
    async with Restores(swarm).leading():
        answer = await undo(kept[1])
    assert [[swap.restored for swap in home.restore.swaps] for home in swarm.store.volume_homes] == [kept, kept]
    node = copy.deepcopy(swarm.node("w1"))
    node.description.volumes.add(name=answer.kept["data"])
    await swarm.put(node)
    with pytest.raises(FailedPrecondition, match="consistent only with wal"):
        await undo(answer.kept["data"])


@in_virtual_time
async def test_single_files_that_an_image_has_replaced_are_not_taken_for_the_data_before_a_restore(swarm):
    whole, part = (f"data.replaced-20270101-000000-000{number}" for number in (1, 2))
    await swarm.holder("w1", "data", whole)
    node = copy.deepcopy(swarm.node("w1"))
    node.description.volumes.add(name=part, labels={SINGLE_FILES: ""})
    await swarm.put(node)
    texts = sorted(str(one.text) for one in await found(swarm.store, swarm.clock.now(), "volume-state-kept"))
    assert [("before a restore" in text, "changed files" in text) for text in texts] == [(True, False), (False, True)]
    async with Restores(swarm).leading():
        with pytest.raises(FailedPrecondition, match="only single files of volume data"):
            await swarm.calls.UndoRestore(UndoRestoreRequest(name=part), None)
        assert list((await swarm.calls.UndoRestore(UndoRestoreRequest(name=whole), None)).kept) == ["data"]


@in_virtual_time
async def test_a_restore_in_place_returns_once_it_can_be_undone(swarm):
    await swarm.holder("w1", "data")
    async with Restores(swarm).leading():
        restoring = asyncio.create_task(swarm.calls.RestoreVolume(IN_PLACE, None))
        await asyncio.sleep(3)
        [home] = swarm.store.volume_homes
        assert not home.restore.active
        assert not restoring.done()
        node = copy.deepcopy(swarm.node("w1"))
        node.description.volumes.add(name=home.restore.swaps[0].kept)
        await swarm.put(node)
        answer = await asyncio.wait_for(restoring, 0.1)
        # The node never reports the volume that the undo keeps.
        began = swarm.clock.now()
        await swarm.calls.UndoRestore(UndoRestoreRequest(name=answer.kept["data"]), None)
        assert round(swarm.clock.now() - began) == 10
