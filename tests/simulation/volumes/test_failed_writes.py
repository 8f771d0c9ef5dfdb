"""After a failed write on a home's disk, a state from before it survives, and the problem lasts until it is settled."""

import asyncio

import pytest

from flota.base.files import file_systems
from flota.manager.volumes.copies.pruning import kept_volumes
from flota.v1.types_pb2 import Driver
from flota.worker.volumes import space
from flota.worker.volumes.transfer import incoming
from tests.simulation.volumes.handover_scenes import lost_rows, stored, with_two_volumes, writers
from tests.simulation.volumes.stories import begin_move, promote, until
from tests.simulation.volumes.transfers import Snapshots
from tests.unit.manager.problems.support import found

pytestmark = pytest.mark.slow

ROWS, ZEROS = b"row\n" * 100, bytes(400)
TWO_CYCLES = 70


@pytest.fixture(autouse=True)
def xfs_with_reliable_snapshots(monkeypatch):
    monkeypatch.setattr(Snapshots, "failure_rate", 0)
    monkeypatch.setattr(file_systems, "ext4_warnings", lambda device: None)


async def copy_rows(home):
    (home.volumes.mountpoint("data") / "table").write_bytes(ROWS)
    await asyncio.sleep(TWO_CYCLES)


def lose_writes(home):
    (home.volumes.mountpoint("data") / "table").write_bytes(ZEROS)
    home.volumes.write_errors.note_failed_sync()
    home.volumes.write_errors.check()


def tables(machine):
    """Return the content of the table in each state of `data` on the machine."""
    return {path.parts[-3]: path.read_bytes() for path in machine.volumes.directory.glob("data*/_data/table")}


async def problems(world):
    return [one for one in await found(world.store, world.clock.now(), "volume-write-failed") if one.name == "data"]


async def accept(machine):
    for name in ("data", "wal"):
        await machine.volumes.accept(name, Driver(), {}, only_if_changed=True)


def leave_no_room(patch):
    def prepare(*_):
        raise space.NoSpace("no room")

    patch.setattr(incoming, "prepare", prepare)


@with_two_volumes("copies=3,on-loss=copy", nodes=3)
async def test_each_copy_is_kept_once_for_each_failure_that_is_not_settled(world, home, holder):
    holders = [machine for machine in world.machines if machine is not home]
    await copy_rows(home)
    assert [tables(machine) for machine in holders] == [{"data.copy": ROWS}] * 2
    assert await problems(world) == []
    for _ in range(2):
        lose_writes(home)
        await asyncio.sleep(TWO_CYCLES)
        assert [tables(machine) for machine in holders] == [{"data.copy": ZEROS, "data.diverged-1": ROWS}] * 2
    [problem] = await problems(world)
    assert problem.text.endswith("keeps the earlier state as data.diverged-1")
    assert problem.fix.endswith(f"flota volume create --accept --node {stored(world).hostname} data")
    await accept(home)
    await copy_rows(home)
    assert await problems(world) == []
    lose_writes(home)
    await asyncio.sleep(TWO_CYCLES)
    assert tables(holder) == {"data.copy": ZEROS, "data.diverged-1": ROWS, "data.diverged-1-2": ROWS}


@with_two_volumes()
async def test_the_removal_of_the_kept_state_is_advised_only_after_the_failure_is_settled(world, home, holder):
    async def advice():
        kept = await found(world.store, world.clock.now(), "volume-state-kept")
        return next(problem.fix for problem in kept if "data.diverged-1" in problem.text)

    await copy_rows(home)
    lose_writes(home)
    await asyncio.sleep(TWO_CYCLES)
    [problem] = await problems(world)
    assert "-o earlier.tar data.diverged-1 && flota volume import --replace data earlier.tar;" in problem.fix
    assert (await advice()).startswith("keep it until")
    await accept(home)
    await asyncio.sleep(TWO_CYCLES)
    assert "flota volume rm" in await advice()


@with_two_volumes()
async def test_the_problem_and_its_one_kept_state_outlast_reboots(world, home, holder):
    await copy_rows(home)
    lose_writes(home)
    for machine in (home, holder):
        await machine.lose_power()
        machine.boot()
        await asyncio.sleep(TWO_CYCLES)
    assert tables(holder) == {"data.copy": ZEROS, "data.diverged-1": ROWS}
    assert len(await problems(world)) == 1


@with_two_volumes()
async def test_without_room_the_copy_is_left_as_it_is(world, home, holder, monkeypatch):
    await copy_rows(home)
    with monkeypatch.context() as patch:
        leave_no_room(patch)
        lose_writes(home)
        await asyncio.sleep(2 * TWO_CYCLES)
        assert tables(holder) == {"data.copy": ROWS}
        assert "is left as it is, because the home's disk has failed a write: no room" in stored(world).copy_trouble
        prune = kept_volumes(world.store, world.service._copies._nodes, holder.id, ["data.copy"])
        assert list(await world.on_the_leader(prune)) == ["data.copy"]
    await asyncio.sleep(TWO_CYCLES)
    assert tables(holder) == {"data.copy": ZEROS, "data.diverged-1": ROWS}
    assert not stored(world).copy_trouble


@pytest.mark.parametrize("since", ["nothing", "sync cycles", "accepted"])
@with_two_volumes()
async def test_no_last_sync_is_sent_until_the_failure_is_settled(world, home, holder, since):
    await copy_rows(home)
    lose_writes(home)
    await asyncio.sleep(0 if since == "nothing" else TWO_CYCLES)
    if since == "accepted":
        await accept(home)
    home.fail_disk("read-only")
    await asyncio.sleep(35)
    assert writers(world) == [holder]
    assert (lost_rows(world, holder) == 0) == stored(world).promoted.is_last_sync == (since == "accepted")
    # The problem follows the data: only a copy from after the failure has it.
    assert tables(holder)["data"] == (ROWS if since == "nothing" else ZEROS)
    assert bool(await problems(world)) == (since == "sync cycles")
    assert f"the copy on {stored(world).hostname} has already been promoted" in str(await promote(world))


@with_two_volumes()
async def test_a_move_keeps_the_copy_and_takes_the_problem_along(world, home, holder):
    await copy_rows(home)
    lose_writes(home)
    await begin_move(world, "data", holder.id)
    await until(lambda: writers(world) == [holder])
    await asyncio.sleep(TWO_CYCLES)
    assert tables(holder) == {"data": ZEROS, "data.diverged-1": ROWS}
    assert tables(home) == {"data.copy": ZEROS}
    [problem] = await problems(world)
    assert f"--node {stored(world).hostname} data" in problem.fix
    assert "promoted" not in str(await promote(world))
