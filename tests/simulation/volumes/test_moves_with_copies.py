"""At each step of a move, a second node has a complete copy, and older data never replaces newer data."""

import asyncio
import copy
from dataclasses import replace

import pytest

from flota.manager.volumes.moves import writes
from flota.rpc.errors import FailedPrecondition
from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.volume_moves import MOVE_SERIALS
from flota.v1.objects_pb2 import VolumeMove
from flota.v1.types_pb2 import Driver, Mount, NodePressure
from flota.v1.volume_transfers_pb2 import AdoptCopyRequest, RetireVolumeRequest
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.transfer import journal
from tests.simulation.orchestration.homes import errors, machines, set_swarm
from tests.simulation.virtual_time import run
from tests.simulation.volumes.stories import begin_move, deploy, home, promote, until, with_volume
from tests.simulation.volumes.world import World

pytestmark = pytest.mark.slow


def refuse(*arguments):
    raise FailedPrecondition("not committed")


@pytest.mark.parametrize("step", ["passes", "first adoption", "both adoptions", "arrived"])
def test_a_disk_is_lost_while_two_volumes_move_to_their_only_copy(step, monkeypatch):
    async def main():
        async with World(1).alive(2) as world:
            await set_swarm(world)
            mounts = [f"source={name},copies=2,every=20s,on-loss=copy,lease=8s" for name in ("data", "wal")]
            service_id = await deploy(world, "db", mounts)
            await asyncio.sleep(35)
            [source] = machines(world, service_id)
            [target] = (one for one in world.machines if one is not source)
            volumes, homes = target.volumes, world.store.volume_homes
            if step == "both adoptions":
                monkeypatch.setattr(writes, "change_home", refuse)
                monkeypatch.setattr(
                    "flota.manager.volumes.moves.runner.Runner._retire", lambda *_, undo: asyncio.sleep(0)
                )
            assert not await begin_move(world, "data", target.id)
            steps = {
                "passes": lambda: all(volumes.get(f"{name}.copy/incoming") for name in ("data", "wal")),
                "first adoption": lambda: volumes.get("data") or volumes.get("wal"),
                "both adoptions": lambda: volumes.get("data") and volumes.get("wal"),
                "arrived": lambda: all(one.move.phase == VolumeMove.PHASE_DONE for one in homes),
            }
            await until(steps[step])
            if step == "first adoption":
                world.stop_leader()
            lost, left = (target, source) if step == "arrived" else (source, target)
            await lost.lose_disk()
            if step == "first adoption":
                world.start_leader()
            await asyncio.sleep(60)
            assert machines(world, service_id) == [left]
            assert world.promises.promotions == 2
            assert not list(world.folder.glob("*/volumes/*/incoming"))

    run(main())


@with_volume("copies=2,every=5s", nodes=2)
async def test_the_second_copy_is_deleted_after_a_completed_or_cancelled_move(world, service_id):
    target = world.machine(home(world).copies[0].node_id)
    for cancelled in (True, False):
        assert not await begin_move(world, "data", target.id)
        await until((target.volumes.directory / "data.copy/incoming").exists)
        if cancelled:
            await world.store.update(lambda tx: writes.fail(tx, home(world).move, "cancelled", world.clock.now()))
        await asyncio.sleep(30)
        assert (home(world).node_id == target.id) != cancelled
        assert [volume.name for volume in target.volumes.all()] == ["data.copy" if cancelled else "data"]
        assert not list(world.folder.glob("*/volumes/*/incoming"))
        assert [copy.epoch for copy in home(world).copies] == [home(world).epoch]


@with_volume("copies=2,every=1h")
async def test_the_second_copy_is_deleted_from_a_node_that_no_sync_cycle_reaches(world, service_id):
    target = world.machine(home(world).copies[0].node_id)
    duplicate = target.volumes.directory / "data.copy/incoming"
    # A container that cannot move with the volume keeps the move from ending.
    [source] = machines(world, service_id)
    assert not await begin_move(world, "data", target.id)
    await source.volumes.hold_existing("container", "data")
    await asyncio.sleep(90)
    assert duplicate.exists()
    assert target.id not in [copy.node_id for copy in home(world).copies]
    await world.store.update(lambda tx: writes.fail(tx, home(world).move, "cancelled", world.clock.now()))
    await asyncio.sleep(25)
    assert not duplicate.exists()
    assert (target.volumes.mountpoint("data.copy") / "rows").exists()


@with_volume("on-loss=wait", nodes=2)
async def test_a_volume_follows_its_service_to_a_reserved_node(world, service_id):
    [source] = machines(world, service_id)
    [target] = (one for one in world.machines if one is not source)
    await world.change_node(target.id, lambda node: setattr(node.spec, "reserved_for", "db"))
    assert "it is reserved" in str(await begin_move(world, "data", target.id))
    await world.update(service_id, lambda spec: spec.task.placement.constraints.append("node.reserved-for==db"))
    await asyncio.sleep(40)
    assert (machines(world, service_id), home(world).node_id) == ([target], target.id)


@with_volume("copies=2,every=5s")
async def test_a_home_that_was_restored_to_an_older_state_does_not_move(world, service_id):
    [machine] = machines(world, service_id)
    machine.volumes.write(replace(machine.volumes.get("data"), serial=1))
    [third] = (one for one in world.machines if one.id not in (machine.id, home(world).copies[0].node_id))
    assert "older there than its copy" in str(await begin_move(world, "data", third.id))


@with_volume("copies=3,every=5s")
async def test_a_newer_copy_that_was_passed_over_is_set_aside(world, service_id):
    [machine] = machines(world, service_id)
    older, newer = (world.machine(copy.node_id) for copy in home(world).copies)
    older.cut()
    await asyncio.sleep(20)
    await machine.lose_disk()
    await newer.lose_power()
    rows = (newer.volumes.mountpoint("data.copy") / "rows").read_text()
    older.set()
    await asyncio.sleep(10)
    # The promises only cover copies that the managers choose.
    world.promises._break = lambda what: None
    assert (await promote(world, node_id=older.id)).copy.node_id == older.id
    newer.boot()
    await asyncio.sleep(20)
    assert newer.id in [copy.node_id for copy in home(world).copies]
    assert (newer.volumes.mountpoint("data.diverged-1") / "rows").read_text() == rows


@with_volume("copies=2,every=5s", nodes=2)
async def test_a_promotion_that_is_not_committed_leaves_the_copy_whole(world, service_id):
    [machine], [copy] = machines(world, service_id), home(world).copies
    holder = world.machine(copy.node_id)
    await machine.lose_power()
    await asyncio.sleep(10)
    [copy] = home(world).copies
    copies = Copies(holder.volumes)
    await copies.adopt(AdoptCopyRequest(name="data", home_id=home(world).id, epoch=1, serial=copy.serial, new_epoch=2))
    machine.boot()
    await until(lambda: holder.volumes.get("data.copy"))
    assert journal.state(holder.volumes.directory / "data.copy") == (1, copy.serial)


@with_volume("copies=2,every=5s", nodes=2)
async def test_rounds_respect_the_swarms_bandwidth_limit(world, service_id):
    assert world.rates == {0}

    def limit(tx):
        [cluster] = tx.clusters
        changed = type(cluster)()
        changed.CopyFrom(cluster)
        changed.spec.volume_move_rate = 1 << 20
        tx.update(changed)

    await world.store.update(limit)
    await asyncio.sleep(10)
    assert world.rates == {0, 1 << 20}


@with_volume("copies=2,every=1h", nodes=2)
async def test_a_repeated_retirement_does_not_mistake_a_new_volume_for_the_copy(world, service_id):
    """A new leader repeats the retirement. By then, a container on the former home may have made an empty volume."""
    [source] = machines(world, service_id)
    [target] = (one for one in world.machines if one is not source)
    assert not await begin_move(world, "data", target.id)
    await until(lambda: home(world).move.phase == VolumeMove.PHASE_DONE)
    created = source.volumes.get("data.copy").created
    await source.volumes.create("data", Driver(), {})
    again = RetireVolumeRequest(name="data", home_id=home(world).id, epoch=1, serial=MOVE_SERIALS)
    await Copies(source.volumes).retire(again)
    assert source.volumes.get("data.copy").created == created


@pytest.mark.parametrize("mount", ["copies=1", "copies=2,every=5s,on-loss=copy,lease=8s"])
def test_a_volume_goes_back_with_what_was_written_on_the_target(mount):
    async def main():
        async with World(1).alive(2) as world:
            await set_swarm(world)
            service_id = await deploy(world, "db", [f"source=data,{mount}"])
            await asyncio.sleep(15)
            [source] = machines(world, service_id)
            [target] = (one for one in world.machines if one is not source)
            world.crashing = lambda task: 2.0 if task.node_id == target.id else None
            assert not await begin_move(world, "data", target.id)
            await asyncio.sleep(90)
            assert (home(world).move.phase, home(world).epoch) == (VolumeMove.PHASE_FAILED, 3)
            assert target in [program.machine for program in world.runs(service_id)]
            assert machines(world, service_id) == [source]
            assert not list(world.folder.glob("*/volumes/*diverged*"))

    run(main())


@with_volume("copies=2,every=5s,on-loss=copy,lease=8s", nodes=2)
async def test_a_task_fails_over_to_a_copy_whose_node_reports_a_full_disk(world, service_id):
    [source] = machines(world, service_id)
    [target] = (one for one in world.machines if one is not source)
    await world.change_node(target.id, lambda node: node.description.pressures.append(NodePressure.NODE_PRESSURE_DISK))
    await source.lose_power()
    await asyncio.sleep(60)
    assert machines(world, service_id) == [target]


async def global_reader(world):
    spec = world.spec("agent")
    spec.ClearField("endpoint")
    getattr(spec, "global").SetInParent()
    spec.task.container.mounts.add(type=Mount.TYPE_VOLUME, source="data", target="/data", read_only=True)
    agent = await world.create(spec)
    await asyncio.sleep(10)
    return agent


@with_volume("on-loss=wait", nodes=2)
async def test_a_global_service_makes_no_empty_volume_in_place_of_a_lost_one(world, service_id):
    await global_reader(world)
    [machine] = machines(world, service_id)
    await machine.lose_disk()
    machine.boot()
    await asyncio.sleep(40)
    assert (machine.volumes.get("data"), machines(world, service_id)) == (None, [])


@with_volume("copies=2,every=5s")
async def test_a_global_reader_blocks_neither_a_move_nor_a_promotion(world, service_id):
    agent = await global_reader(world)

    async def has_followed(machine, nodes):
        await asyncio.sleep(30)
        assert (machines(world, service_id), len(world.programs(agent))) == ([machine], nodes)
        for reader in world.programs(agent):
            assert reader.task.id in reader.machine.volumes.users("data")
            assert not reader.machine.volumes.users("data.copy")

    [source] = machines(world, service_id)
    target = next(one for one in world.machines if one is not source)
    assert not await begin_move(world, "data", target.id)
    await has_followed(target, 3)
    holder = world.machine(home(world).copies[0].node_id)
    await target.lose_power()
    await asyncio.sleep(20)
    assert not isinstance(await promote(world), Exception)
    await has_followed(holder, 2)


@pytest.mark.parametrize("is_held", [False, True])
@with_volume("copies=2,every=5s,on-loss=copy,lease=8s")
async def test_a_global_reader_on_a_former_home_is_replaced_once_its_directory_is_set_aside(world, service_id, is_held):
    agent, [former] = await global_reader(world), machines(world, service_id)
    former.cut()
    await asyncio.sleep(40)
    if is_held:
        await former.volumes.hold("a container", Mount(type=Mount.TYPE_VOLUME, source="data"))
    former.set()
    await asyncio.sleep(30)
    runs = len(world.runs(agent))
    await asyncio.sleep(30)
    assert (len(world.runs(agent)), bool(home(world).former_homes)) == (runs, is_held)
    await former.volumes.release("a container")
    await asyncio.sleep(20)
    [reader] = (one for one in world.programs(agent) if one.machine is former)
    assert reader.task.id in former.volumes.users("data")


@pytest.mark.parametrize("more", [[], ["source=own,target=/own"]])
@with_volume("copies=2,every=5s,on-loss=copy,lease=8s")
async def test_a_database_that_fails_on_its_readers_node_goes_back_without_it(world, service_id, more):
    [former], spec = machines(world, service_id), world.spec("dump")
    spec.ClearField("endpoint")
    spec.task.placement.constraints.append(f"node.id=={former.id}")
    spec.task.container.mounts.extend(map(parse_mount, ["source=data,target=/data,readonly", *more]))
    dump = await world.create(spec)
    await asyncio.sleep(10)
    await former.lose_power()
    await asyncio.sleep(40)
    former.boot()

    async def crash(seconds):
        for _ in range(seconds):
            await asyncio.sleep(1)
            for program in (one for one in world.programs(service_id) if one.machine is former):
                former.kernel.end(program.task.id, 1)

    await crash(200)
    assert len(world.runs(service_id)) < 16, "the attempts have no backoff"
    [data] = world.store.volume_homes.by("name", "data")
    assert data.move.start_failure
    assert [one.id for one in machines(world, service_id)] == [data.node_id] != [former.id]
    await asyncio.sleep(200)
    assert machines(world, service_id) == machines(world, dump) == [former]


@with_volume("copies=2,every=5s", nodes=2)
async def test_a_service_is_pointed_at_a_volume_that_has_moved_since_the_swarms_backup(world, service_id):
    [source], saved = machines(world, service_id), copy.deepcopy(home(world))
    [target] = (one for one in world.machines if one is not source)
    assert not await begin_move(world, "data", target.id)
    await asyncio.sleep(20)
    await world.update(service_id, lambda spec: setattr(spec.replicated, "replicas", 0))
    await asyncio.sleep(20)
    saved.meta.CopyFrom(home(world).meta)
    await world.store.update(lambda tx: tx.update(saved))
    await world.update(service_id, lambda spec: setattr(spec.replicated, "replicas", 1))
    await asyncio.sleep(20)
    assert "which may be older or newer, with `flota volume create --accept" in errors(world, service_id)

    def point(spec):
        spec.task.placement.constraints.append(f"node.id=={target.id}")
        spec.task.container.mounts[0].CopyFrom(parse_mount("source=data,target=/0,on-loss=empty"))

    await world.update(service_id, point)
    await asyncio.sleep(20)
    assert (machines(world, service_id), home(world).node_id) == ([target], target.id)
