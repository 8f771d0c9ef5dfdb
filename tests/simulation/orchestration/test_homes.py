"""Checks that volumes with a home node never have two writers and never serve a stale copy.

See docs/reference/volumes.md.
"""

import asyncio
import math
from collections import defaultdict

import pytest

from flota.manager.homes.placement import homes
from flota.manager.orchestrator.model import update_plan
from flota.manager.orchestrator.supervision.lost_nodes import replacing
from flota.v1.types_pb2 import NodeAvailability, RebalancePolicy, UpdateConfig, UpdateStatus, Volume
from flota.worker.tasks.tasks import Tasks
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.homes import DRAIN, EMPTY, database, errors, machines, set_swarm
from tests.simulation.orchestration.seeds import seeds
from tests.simulation.orchestration.stories import away, story
from tests.simulation.orchestration.storms import Storm, is_calm
from tests.simulation.orchestration.world import Faults
from tests.simulation.virtual_time import run


async def report(world: FaultySwarm, machine, name: str = "data") -> None:
    await world.change_node(machine.id, lambda node: node.description.volumes.append(Volume(name=name)))


async def update(
    world: FaultySwarm, service_id: str, change=lambda spec: spec.task.container.env.append("A=1")
) -> None:
    await world.update(service_id, change)
    await asyncio.sleep(15)


def check_data(world: FaultySwarm) -> None:
    """Check that each local volume was only ever used on one machine, and that writers never overlapped."""
    by_volume = defaultdict(list)
    for program in world.promises.programs:
        for mount in program.task.spec.container.mounts:
            by_volume[mount.source].append((program, mount))
    for name, uses in by_volume.items():
        if not uses[0][1].volume_driver.options:
            assert len({program.machine for program, _ in uses}) == 1, f"{name}: another directory was used"
        free_from = -math.inf
        for program in (program for program, mount in uses if not mount.read_only):
            assert program.started >= free_from, f"{name}: two writers"
            free_from = math.inf if program.ended is None else program.ended


async def random_faults(seed: int) -> None:
    world = FaultySwarm(seed, Faults(stop=(0.01, 5.0), crash_after=200.0 if seed % 3 == 2 else 0.0))
    world.ledger.latency, world.ledger.fails = (0.001, 0.02), 0.02
    async with world.alive(4):
        await set_swarm(world)
        storm = Storm(world)
        db, share = database(world, "db"), database(world, "files", "share")
        share.task.container.mounts[0].volume_driver.options.update(type="nfs", device=":/export")
        for spec in (db, share):
            spec.update.order = spec.rollback.order = UpdateConfig.ORDER_START_FIRST
            spec.rebalance = RebalancePolicy.REBALANCE_POLICY_ON_JOIN
        for spec in (db, database(world, "reader", replicas=2, read_only=True), share):
            storm.services.append(await world.create(spec))
        storm.services.append(await world.create(database(world, "shard", "shard-{{.Task.Slot}}", 3)))
        await asyncio.sleep(3)
        for machine in world.machines:
            # Give every node a stale directory for the volume.
            await report(world, machine)
        drain = storm.drain

        async def drain_on_odd_seeds(machine) -> None:
            # Draining an unreachable node declares it dead. Only odd seeds drain, and they have no shared volume.
            if seed % 2:
                await drain(machine)

        storm.drain = drain_on_odd_seeds
        if seed % 2:
            await world.remove(storm.services.pop(2))
        for service_id in storm.services:
            await update(world, service_id)
            check_data(world)
        for _ in range(25):
            check_data(world)
            storm.act()
            await asyncio.sleep(storm.rng.expovariate(1 / 6.0))
        await storm.end()
        world.faults.crash_after = 0.0
        for _ in range(120):
            await asyncio.sleep(2)
            if is_calm(world):
                break
            await storm.resume_updates()
        check_data(world)
        assert is_calm(world), world.snapshot()
        assert {home.epoch for home in world.store.volume_homes} == {1}


@pytest.mark.parametrize("seed", seeds(3))
def test_a_volume_has_one_writer_and_one_directory_under_random_faults(seed: int) -> None:
    run(random_faults(seed))


BUGS = {
    "ForgetsHomes": (homes, "volume_bindings", lambda *_: ()),
    "TakesAnyCopy": (homes, "_places", lambda claim, tables: homes._hostnames(tables.nodes.by("volume", claim.name))),
    "ReplacesASilentWriter": (replacing, "_awaited_volume", lambda *_: ""),
    "StartsFirst": (update_plan, "starts_first", lambda spec, config: True),
}


@pytest.mark.parametrize("bug", BUGS)
def test_the_fault_scenario_detects_the_seeded_bug(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*BUGS[bug])
    for seed in range(2, 40, 2):
        try:
            run(random_faults(seed))
        except* AssertionError as errors:
            found = str(errors.exceptions)
        else:
            continue
        if "two writers" in found or "another directory" in found:
            return
    pytest.fail(f"no seed showed {bug}")


@story(3)
async def test_a_task_waits_for_its_volumes_home_node_and_reports_why(world: FaultySwarm) -> None:
    await set_swarm(world)
    db = await world.deploy(database(world, "db"))
    [home] = machines(world, db)
    await home.lose_power()
    await asyncio.sleep(100)
    assert "is unreachable: waiting for it, as the task is the only writer of volume data" in errors(world, db)
    await world.set_availability(home.id, DRAIN)
    await asyncio.sleep(20)
    assert "waits for volume data on node" in errors(world, db)
    await world.store.update(lambda tx: tx.remove(tx.nodes.get(home.id)))
    await asyncio.sleep(20)
    assert "that node was removed" in errors(world, db)
    assert len(world.runs(db)) == 1
    await update(world, db, lambda spec: setattr(spec.task.container.mounts[0], "volume_on_loss", EMPTY))
    assert [(one.node_id, one.epoch) for one in world.store.volume_homes] == [(machines(world, db)[0].id, 2)]


@story(3)
async def test_a_rejoining_node_becomes_the_home_of_its_volumes_again(world: FaultySwarm) -> None:
    await set_swarm(world)
    db = await world.deploy(database(world, "db"))
    [home] = machines(world, db)
    hostname = world.store.nodes.get(home.id).description.hostname
    await home.lose_power()
    await world.store.update(lambda tx: tx.remove(tx.nodes.get(home.id)))
    again = await world.add_node()
    await world.change_node(again, lambda node: setattr(node.description, "hostname", hostname))
    await report(world, world.machines[-1])
    await asyncio.sleep(20)
    assert machines(world, db) == [world.machines[-1]]


@story(3)
async def test_an_upgraded_swarm_starts_with_an_empty_volume_only_when_its_home_is_lost(world: FaultySwarm) -> None:
    await set_swarm(world, on_loss=0)
    first, second, _ = world.machines
    for machine in world.machines:
        await report(world, machine)
    one, two = [await world.deploy(database(world, name, on=on)) for name, on in (("one", first), ("two", second))]
    await update(world, one, lambda spec: spec.task.ClearField("placement"))
    await update(world, one)

    def as_stored_before_homes(tx):
        for home in list(tx.volume_homes):
            tx.remove(home)

    await world.store.update(as_stored_before_homes)
    await update(world, two)
    await away(6, first)
    await update(world, one)
    assert {program.machine for program in world.runs(one)} == {first}
    assert machines(world, two) == [second]
    assert {(home.node_id, *home.writers) for home in world.store.volume_homes} == {
        (first.id, "one"),
        (second.id, "two"),
    }
    await first.lose_power()
    await asyncio.sleep(30)
    [replacement_task] = machines(world, one)
    first.boot()
    await update(world, one)
    assert machines(world, one) == [replacement_task]


@story(3)
async def test_scaled_up_replicas_spread_and_scaling_down_keeps_the_one_on_the_home_node(world: FaultySwarm) -> None:
    await set_swarm(world)
    db = await world.deploy(database(world, "db"))
    [home] = machines(world, db)
    for replicas in (3, 1, 0, 1):
        await update(world, db, lambda spec, replicas=replicas: setattr(spec.replicated, "replicas", replicas))
        assert len(set(machines(world, db))) == replicas
        assert home in machines(world, db) or not replicas


@pytest.mark.parametrize("waits", [True, False])
@story(1)
async def test_no_writer_starts_while_another_services_writer_is_stopping(
    world: FaultySwarm, waits, monkeypatch
) -> None:
    if not waits:
        monkeypatch.setattr(Tasks, "_stopping_writer", lambda *_: None)
    world.faults.stop = (8.0, 8.0)
    old = await world.deploy(database(world, "old"))
    await world.remove(old)
    new = await world.deploy(database(world, "new"))
    await asyncio.sleep(10)
    assert (world.runs(new)[0].started >= world.runs(old)[0].ended) == waits


@pytest.mark.parametrize("obstacle", ["excluded", "drained", "silent"])
@story(2)
async def test_an_update_that_cannot_reach_the_home_fails_at_its_deadline(world: FaultySwarm, obstacle: str) -> None:
    await set_swarm(world)
    spec = database(world, "db")
    spec.update.order, spec.update.deadline.seconds = UpdateConfig.ORDER_START_FIRST, 30
    service_id = await world.deploy(spec)
    [program] = world.programs(service_id)
    await report(world, program.machine)
    if obstacle == "drained":
        await world.set_availability(program.machine.id, DRAIN)
    elif obstacle == "silent":
        program.machine.cut()
    await asyncio.sleep(10)
    if obstacle == "excluded":
        elsewhere = f"node.id!={program.machine.id}"
        await update(world, service_id, lambda spec: spec.task.placement.constraints.append(elsewhere))
    else:
        await update(world, service_id)
    await asyncio.sleep(30)
    assert world.store.services.get(service_id).update_status.state == UpdateStatus.STATE_PAUSED
    assert world.runs(service_id) == [program]
    assert program.ended is None


async def lose(world: FaultySwarm, machine) -> None:
    await world.change_node(machine.id, lambda node: node.description.ClearField("volumes"))


@story(3)
async def test_a_task_waits_when_its_home_node_returns_without_the_volume(world: FaultySwarm) -> None:
    await set_swarm(world)
    db = await world.deploy(database(world, "db"))
    [home] = machines(world, db)
    await report(world, home)
    await asyncio.sleep(1)
    await home.lose_power()
    await lose(world, home)
    home.boot()
    await asyncio.sleep(60)
    assert len(world.runs(db)) == 1
    assert "that node has lost it; mount its disk" in errors(world, db)
    await report(world, home)
    await asyncio.sleep(10)
    assert [list(program.task.existing_volumes) for program in world.programs(db)] == [["data"]]


@story(3)
async def test_another_nodes_directory_replaces_a_lost_volume_only_on_request(world: FaultySwarm) -> None:
    await set_swarm(world)
    db = await world.deploy(database(world, "db"))
    [home] = machines(world, db)
    other = next(machine for machine in world.machines if machine is not home)
    for machine in (home, other):
        await report(world, machine)
    await asyncio.sleep(1)
    await lose(world, home)
    await update(world, db)
    assert "which may be older or newer, with `flota volume create --accept" in errors(world, db)
    await update(world, db, lambda spec: setattr(spec.task.container.mounts[0], "volume_on_loss", EMPTY))
    assert machines(world, db) == [other]


@pytest.mark.parametrize("how", ["service", "mount"])
@story(2)
async def test_a_deliberately_removed_volume_is_recreated(world: FaultySwarm, how: str) -> None:
    await set_swarm(world)
    spec = database(world, "db")
    db = await world.deploy(spec)
    [home] = machines(world, db)
    await report(world, home)
    await asyncio.sleep(1)
    if how == "service":
        await world.remove(db)
    else:
        await update(world, db, lambda changed: changed.task.container.ClearField("mounts"))
    await asyncio.sleep(15)
    await lose(world, home)
    if how == "service":
        db = await world.deploy(spec)
    else:
        await update(world, db, lambda changed: changed.task.container.mounts.extend(spec.task.container.mounts))
    assert [len(program.task.spec.container.mounts) for program in world.programs(db)] == [1]


@pytest.mark.parametrize("limit", [0, 1])
@story(3)
async def test_readers_deployed_before_the_writer_move_to_the_home_node_if_they_fit(
    world: FaultySwarm, limit: int
) -> None:
    await set_swarm(world)
    spec = database(world, "reader", replicas=3, read_only=True)
    spec.task.placement.max_replicas = limit
    reader = await world.deploy(spec)
    for machine in world.machines:
        await report(world, machine)
    db = await world.deploy(database(world, "db"))
    await asyncio.sleep(60)
    assert len(machines(world, reader)) == 3
    assert set(machines(world, reader)) == set(world.machines if limit else machines(world, db))


@story(3)
async def test_the_writer_of_a_bound_directory_leaves_its_node_only_for_a_drain(world: FaultySwarm) -> None:
    await set_swarm(world)
    spec = database(world, "db", volume_driver={"options": {"type": "none", "o": "bind", "device": "/srv/db"}})
    db = await world.deploy(spec)
    [first] = machines(world, db)
    await world.deploy(world.spec("load", 3, on=first))
    await update(world, db)
    await first.lose_power()
    await asyncio.sleep(30)
    first.boot()
    await asyncio.sleep(30)
    assert [program.machine for program in world.runs(db)] == [first] * 3
    await world.set_availability(first.id, NodeAvailability.NODE_AVAILABILITY_PAUSE)
    await update(world, db, lambda spec: spec.task.container.env.append("B=1"))
    assert {program.machine for program in world.runs(db)} == {first}
    await world.set_availability(first.id, DRAIN)
    await asyncio.sleep(30)
    assert machines(world, db) not in ([], [first])


@pytest.mark.parametrize("old_node", ["slow", "silent", "dead"])
@story(2)
async def test_a_network_share_has_one_writer_when_its_service_is_recreated(world: FaultySwarm, old_node: str) -> None:
    await set_swarm(world)
    world.faults.stop = (8.0, 8.0)
    first, second = world.machines
    driver = {"options": {"type": "nfs", "device": ":/export"}}
    old = await world.deploy(database(world, "db", on=first, volume_driver=driver))
    await report(world, first)
    if old_node != "slow":
        first.cut()
        await asyncio.sleep(30)
    await world.remove(old)
    new = await world.create(database(world, "db", on=second, volume_driver=driver))
    await asyncio.sleep(2 if old_node == "slow" else 100)
    assert "of a removed service may still write to it" in errors(world, new)
    if old_node == "dead":
        await first.lose_power()
        await world.set_availability(first.id, DRAIN)
    else:
        first.set()
    await asyncio.sleep(30)
    assert machines(world, new) == [second]
    check_data(world)


@story(3)
async def test_a_bind_mounts_writer_with_its_own_lost_after_fails_over(world: FaultySwarm) -> None:
    spec = world.spec("db", 1)
    spec.lost_after.duration.seconds = 15
    spec.task.container.mounts.add(source="/mnt/share", target="/data")
    db = await world.create(spec)
    await asyncio.sleep(15)
    (home,) = machines(world, db)
    await away(300, home)
    await asyncio.sleep(30)
    assert any(program.machine is not home for program in world.promises.programs)
    (survivor,) = machines(world, db)
    await update(world, db)
    assert machines(world, db) == [survivor]
