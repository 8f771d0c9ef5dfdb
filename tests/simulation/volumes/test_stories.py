"""Single-failure scenarios from docs/reference/volume-copies.md."""

import asyncio
from unittest.mock import patch

import pytest
from prometheus_client import CollectorRegistry

from flota.manager.control.event_summaries import summarize
from flota.manager.homes.placement.home_writes import first_home
from flota.manager.homes.placement.users import writers_of_copies
from flota.manager.metrics.store_gauges import CopyMetrics
from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.free_space import Size
from flota.v1.types_pb2 import Driver
from flota.worker.volumes import space
from tests.simulation.orchestration.homes import errors, machines
from tests.simulation.volumes.stories import begin_move, deploy, home, promote, with_volume
from tests.unit.manager.problems import support


@with_volume("copies=2,every=5s", nodes=2)
async def test_a_copy_that_falls_behind_is_an_event_a_metric_and_a_notification(world, service_id):
    registry = CollectorRegistry()
    metrics = CopyMetrics(world.store, registry)

    async def is_behind():
        await metrics.poll()
        found = await support.found(world.store, world.clock.now(), "volume-copies-behind")
        assert registry.get_sample_value("flota_volume_copies_behind", {"volume": "data"}) == bool(found)
        return bool(found)

    holder = world.machine(home(world).copies[0].node_id)
    with world.store.watch("volume_home") as changes:
        assert not await is_behind()
        holder.cut()
        await asyncio.sleep(20)
        assert await is_behind()
        holder.set()
        await asyncio.sleep(15)
        assert not await is_behind()
        events = list(filter(None, (summarize(event, world.store) for event in changes.drain())))
    assert [(event.kind, event.action) for event in events] == [("volume", "behind"), ("volume", "current")]
    assert "does not answer" in events[0].attributes["reason"]
    assert len(world.runs(service_id)) == 1


@with_volume("copies=2,every=5s")
async def test_another_node_takes_over_the_copy_of_one_that_stays_away(world, service_id):
    first = home(world).copies[0].node_id
    await world.machine(first).lose_power()
    await asyncio.sleep(50)
    assert [copy.node_id for copy in home(world).copies] == [first]
    await asyncio.sleep(25)
    [copy] = home(world).copies
    assert copy.node_id != first
    assert not home(world).copy_trouble


@with_volume("copies=2,every=5s")
async def test_a_home_with_a_new_disk_waits_for_a_promotion(world, service_id):
    [machine] = machines(world, service_id)
    assert "is not lost" in str(await promote(world))
    await machine.lose_disk()
    machine.boot()
    await asyncio.sleep(30)
    assert "mount its disk, or go on from a copy with `flota volume promote data`" in errors(world, service_id)
    holder = home(world).copies[0].node_id
    assert writers_of_copies({"data.copy", "other.copy"}, holder, world.store) == {"data.copy": ["db"]}
    assert not writers_of_copies({"data.copy"}, machine.id, world.store)
    answer = await promote(world)
    await asyncio.sleep(15)
    assert [one.id for one in machines(world, service_id)] == [answer.copy.node_id]


@with_volume("copies=2,every=5s,on-loss=copy")
async def test_a_writer_survives_a_short_partition_and_restarts_at_home_after_a_lost_quorum(world, service_id):
    [program] = world.programs(service_id)
    program.machine.cut()
    await asyncio.sleep(14)
    program.machine.set()
    await asyncio.sleep(10)
    assert world.programs(service_id) == [program]
    world.stop_leader()
    await asyncio.sleep(60)
    assert not world.programs(service_id)
    world.start_leader()
    await asyncio.sleep(10)
    assert machines(world, service_id) == [program.machine]
    assert "could not renew its lease" in errors(world, service_id)
    assert home(world).epoch == 1


@with_volume("copies=2,every=5s,on-loss=copy")
async def test_the_managers_do_not_promote_beside_a_writer_without_a_lease(world, service_id):
    await deploy(world, "other", ["source=data"])
    world.promises.started = world.promises.programs.append
    await asyncio.sleep(3)
    [machine] = machines(world, service_id)
    machine.cut()
    await asyncio.sleep(10)
    assert "still has its lease" in str(await promote(world))
    await asyncio.sleep(30)
    assert "has no lease, and may still write" in home(world).copy_trouble
    assert (await promote(world)).writer_may_run
    await asyncio.sleep(10)
    assert machines(world, service_id) not in ([], [machine])


@pytest.mark.slow
@with_volume("copies=2,every=30s,on-loss=copy", nodes=2)
async def test_the_managers_do_not_promote_a_very_old_copy(world, service_id):
    holder, [machine] = world.machine(home(world).copies[0].node_id), machines(world, service_id)
    await holder.lose_power()
    await asyncio.sleep(620)
    await machine.lose_power()
    holder.boot()
    await asyncio.sleep(40)
    assert "more than 600 s old" in home(world).copy_trouble
    assert not world.programs(service_id)


@with_volume("copies=2,every=5s,on-loss=copy")
async def test_a_task_that_was_assigned_before_the_disk_was_lost_does_not_start_empty(world, service_id):
    [machine] = machines(world, service_id)
    machine.pull = (5.0, 5.0)
    await world.update(service_id, lambda spec: spec.task.container.env.append("A=1"))
    await asyncio.sleep(4)
    await machine.lose_disk()
    machine.boot()
    await asyncio.sleep(45)
    assert "this node has lost volume data" in errors(world, service_id)
    assert machines(world, service_id) not in ([], [machine])


@with_volume("lease=20s,volume-opt=type=nfs,volume-opt=device=:/export", nodes=2)
async def test_the_removal_of_a_node_that_is_only_cut_off_does_not_shorten_its_lease(world, service_id):
    [machine] = machines(world, service_id)
    machine.cut()
    await asyncio.sleep(5)
    await world.store.update(lambda tx: tx.remove(tx.nodes.get(machine.id)))
    await asyncio.sleep(25)
    first, second = world.runs(service_id)
    assert first.ended < second.started


@pytest.mark.slow
@with_volume("copies=2,every=5s,on-loss=copy")
async def test_a_home_that_has_shut_down_is_awaited_for_a_stated_time(world, service_id):
    [machine] = machines(world, service_id)
    await world.change_node(machine.id, lambda node: setattr(node.description, "shutting_down", True))
    await asyncio.sleep(15)
    await machine.lose_power()
    await asyncio.sleep(880)
    assert not machines(world, service_id)
    assert "has shut down; a copy is promoted unless it returns by" in home(world).copy_trouble
    await asyncio.sleep(80)
    assert machines(world, service_id) not in ([], [machine])


@with_volume("copies=1")
async def test_a_move_is_refused_if_the_task_also_mounts_a_volume_backed_by_a_host_path(world, service_id):
    log = parse_mount("source=log,target=/log,volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/nvme")
    await world.update(service_id, lambda spec: spec.task.container.mounts.append(log))
    await asyncio.sleep(20)
    [machine] = machines(world, service_id)
    other = next(one for one in world.machines if one is not machine)
    assert "also needs volume log, whose device is a path on" in str(await begin_move(world, "data", other.id))


@with_volume("copies=2,every=5s", nodes=2)
async def test_a_round_that_fits_only_into_the_journal_leaves_the_copy_whole(world, service_id):
    [machine] = machines(world, service_id)
    with patch.object(space, "room", lambda place: Size(50_000, 1 << 40)):
        (machine.volumes.mountpoint("data") / "import").write_bytes(b"x" * 100_000)
        await asyncio.sleep(30)
        assert "too little room" in home(world).copy_trouble
        await machine.lose_power()
        await asyncio.sleep(30)
        promoted = world.machine((await promote(world)).copy.node_id)
    assert [path.name for path in promoted.volumes.mountpoint("data").iterdir()] == ["rows"]


@with_volume("copies=1", nodes=2)
async def test_a_restored_volume_moves_to_a_node_that_its_first_writer_may_use(world, service_id):
    excluded, allowed = world.machines
    await excluded.volumes.create("restored", Driver(), {})
    await asyncio.sleep(3)
    await world.store.update(lambda tx: tx.create(first_home("restored", tx.nodes.get(excluded.id), tx)))
    spec = world.spec("late")
    spec.ClearField("endpoint")
    spec.task.placement.constraints.append(f"node.id=={allowed.id}")
    spec.task.container.mounts.append(parse_mount("source=restored,target=/data"))
    late_id = await world.create(spec)
    await asyncio.sleep(30)
    assert machines(world, late_id) == [allowed]
    assert excluded.volumes.get("restored") is None


@with_volume("copies=2,every=5s,on-loss=copy")
async def test_a_copy_leaves_a_node_that_an_affinity_forbids(world, service_id):
    [machine], holder = machines(world, service_id), world.machine(home(world).copies[0].node_id)
    spec = world.spec("batch", on=holder)
    spec.task.placement.constraints.append("service.db==other-node")
    await world.create(spec)
    await asyncio.sleep(15)
    await machine.lose_power()
    await asyncio.sleep(35)
    assert machines(world, service_id) == [other for other in world.machines if other not in (machine, holder)]
