"""A volumes' disk that is mounted again hides what was written beneath its mount point, and brings back old states."""

import asyncio

import pytest

from tests.simulation.volumes.database_scenes import AUTOMATIC, must, rows, texts, with_database
from tests.simulation.volumes.stories import until
from tests.simulation.volumes.transfers import Snapshots

pytestmark = pytest.mark.slow
RARELY_SYNCED = "copies=2,every=5m,lease=8s,on-loss=copy"


@pytest.fixture(autouse=True)
def reliable_snapshots(monkeypatch):
    monkeypatch.setattr(Snapshots, "failure_rate", 0)


def toggle_mount(machine):
    """Swap the disk and the directory beneath it. Open files stay where they were, as with mount(8)."""
    visible, hidden = machine.volumes.directory, machine.disk / "hidden"
    hidden.mkdir(exist_ok=True)
    swapped = visible.rename(machine.disk / "swapped")
    hidden.rename(visible)
    swapped.rename(hidden)
    for user in visible.glob("*/users/*"):
        user.unlink()
    machine.volumes.changed()


def stored(world):
    [home] = world.store.volume_homes.by("name", "db")
    return home


async def fail_over_and_unmount(world, home, other):
    home.fail_disk("EIO")
    await until(lambda: world.home_of("db") is other and world.runs_now("db"))
    toggle_mount(home)
    home.fail_disk("")
    await until(lambda: stored(world).copies)
    await asyncio.sleep(3)


@with_database(RARELY_SYNCED)
async def test_only_a_vanished_copy_is_rebuilt_before_its_time(world, home, other):
    await fail_over_and_unmount(world, home, other)
    [copy] = stored(world).copies
    # So far, the disk may have been replaced for good.
    await asyncio.sleep(70)
    assert (list(stored(world).copies), stored(world).copy_trouble) == ([copy], "")
    written = rows(other)
    toggle_mount(home)
    await until(lambda: "no longer has" in stored(world).copy_trouble)
    await asyncio.sleep(10)
    assert written <= rows(home, "db.copy")
    assert not stored(world).copy_trouble


@pytest.mark.parametrize("mount", [AUTOMATIC, RARELY_SYNCED])
def test_an_old_copy_on_a_disk_that_is_mounted_late_is_brought_up_to_date(mount):
    @with_database(mount)
    async def story(world, home, other):
        await other.lose_power()
        toggle_mount(other)
        other.boot()
        await until(lambda: rows(other, "db.copy"))
        written = rows(home)
        toggle_mount(other)
        await asyncio.sleep(45)
        assert written <= rows(other, "db.copy")

    story()


@pytest.mark.parametrize("remedy", ["undo that", "back", "flota volume promote db"])
@with_database(AUTOMATIC)
async def test_each_remedy_for_a_lost_home_and_a_vanished_copy_works(world, home, other, remedy):
    await fail_over_and_unmount(world, home, other)
    await other.lose_power()
    expected = rows(home, "db.copy")
    toggle_mount(home)
    left = rows(home)
    await asyncio.sleep(40)
    assert not world.runs_now("db")
    [text] = await texts(world, "volume-copies-behind")
    assert f"{home.hostname} no longer has" in text
    assert remedy in text
    if remedy == "undo that":
        toggle_mount(home)
        world.promises.note_removal(left)
    elif remedy == "back":
        other.boot()
    else:
        expected = left
        await must(world, remedy)
    await until(lambda: world.runs_now("db"))
    assert expected <= rows(world.home_of("db"))


@with_database(AUTOMATIC)
async def test_status_names_the_writes_on_a_disk_that_returns_while_the_home_is_dead(world, home, other):
    await fail_over_and_unmount(world, home, other)
    await other.lose_power()
    toggle_mount(home)
    await asyncio.sleep(30)
    [text] = await texts(world, "volume-state-kept")
    assert "has left any writes after" in text
    assert text.endswith(home.hostname)
    other.boot()
    await asyncio.sleep(20)
    [(command, left)] = (await world.kept_states()).items()
    world.promises.note_removal(left)
    await must(world, command)
    await asyncio.sleep(3)
    assert not await texts(world, "volume-state-kept")


@pytest.mark.parametrize("vanished", [0, 1])
@with_database("copies=3,lease=8s,on-loss=copy", nodes=3)
async def test_a_failover_takes_the_copy_that_still_exists(world, home, first, second, vanished):
    holders = [first, second]
    await home.lose_power()
    toggle_mount(holders.pop(vanished))
    await asyncio.sleep(27)
    assert [world.home_of("db")] == holders
