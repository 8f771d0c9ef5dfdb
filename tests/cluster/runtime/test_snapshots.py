"""Snapshots of volumes that real containers write to, and the watchdogs of those containers.

See docs/reference/volume-copies.md.
"""

import asyncio
import mmap
import os
import select
import signal
import subprocess
from contextlib import closing, suppress
from pathlib import Path

import pytest

from flota.v1.types_pb2 import Mount
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.execution import watchdog_program
from flota.worker.tasks.hooks import STEP_SUFFIX, HookFailed, run_steps
from flota.worker.volumes.copies.snapshots import NoState, Snapshots
from flota.worker.volumes.transfer import differ
from flota.worker.volumes.transfer.mirror import Mirror
from tests.cluster.runtime.world import eventually
from tests.unit.worker.volumes.transfer.trees import account

# At any moment `a` has as many lines as `z`, or one more.
COUNTER = "while :; do echo >>/data/a; echo >>/data/z; done"


async def writer(world, runtime, files=0):
    container = world.container(COUNTER, mounts=[Mount(type=Mount.TYPE_VOLUME, source="data", target="/data")])
    await runtime.create(container)
    data = runtime.volumes.mountpoint("data")
    for number in range(files):
        (data / f"m{number}").touch()
    await runtime.launch(container.id)
    await eventually((data / "z").exists)
    return container.id, data


async def writes_on(data):
    size = (data / "z").stat().st_size
    await eventually(lambda: (data / "z").stat().st_size > size)


async def test_a_snapshot_is_point_in_time_and_fails_if_the_pause_is_too_short(world, runtime):
    id, data = await writer(world, runtime, files=2500)
    snapshots = Snapshots(runtime, lambda container, volume: False)
    async with snapshots.kept(["data"]) as snapshot:
        with pytest.raises(NoState, match=r"within 0\.001 s|pause of 0\.001 s"):
            await snapshots.renew(snapshot, 0.001)
        await writes_on(data)
        for paused in (False, True):
            before = (data / "z").stat().st_size
            if paused:
                await runtime.pause(id)
            await snapshots.renew(snapshot, 30)
            first, last = ((snapshot.paths[0] / name).stat().st_size for name in "az")
            assert last >= before
            assert first - last in (0, 1)
            assert runtime._cgroups.is_frozen(id) == paused
    await snapshots.stop()


async def test_a_watchdog_thaws_and_kills_without_the_worker(world, runtime):
    id, data = await writer(world, runtime)
    watchdogs = runtime.watchdogs
    one = await watchdogs.freezable(id)
    # The state that a helper leaves if it dies during a freeze.
    watchdog_program.write_deadline(one.deadline_file, watchdogs.now() + 0.2)
    watchdog_program.set_frozen(one.group, True)
    await eventually(lambda: not runtime._cgroups.is_frozen(id))
    await writes_on(data)
    watchdogs.end_freeze(id)

    def processes():
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                if b"watchdog_program" in (line := path.read_bytes()) and os.fsencode(world.run) in line:
                    yield int(path.parent.name)

    [first] = processes()
    os.kill(first, signal.SIGKILL)
    await eventually(lambda: not list(processes()))
    # The watchdog's file is closed shortly after its command line disappears, so retry.
    while not list(processes()):
        await watchdogs.lease(id, watchdogs.now() + 600)
    await runtime.pause(id)
    until = watchdogs.now() + 0.2
    await watchdogs.lease(id, until)
    assert (await asyncio.wait_for(runtime.wait(id), 60)).code == 137
    assert watchdogs.now() >= until
    await eventually(lambda: not list(processes()))


async def test_a_step_is_killed_with_the_lease_of_its_task_without_the_worker(world, runtime):
    task, step = world.container("sleep", "1000"), world.container("sh", "-c", "echo started; exec sleep 1000")
    step.task.id = task.id + STEP_SUFFIX
    await runtime.create(task)
    await runtime.watchdogs.lease(task.id, runtime.watchdogs.now() + 600)
    running = asyncio.create_task(run_steps(task.id, [step], runtime))
    # The container exists before it has the lease, but its program starts only afterwards.
    await eventually(lambda: runtime.runs(step.id) and b"started" in runtime.log_file(step.id).read_bytes())
    with closing(os.fdopen(runtime.watchdogs._pidfd_of(step.id))) as process:
        await runtime.watchdogs.lease(task.id, runtime.watchdogs.now())
        # Blocking the event loop simulates a dead worker.
        assert select.select([process], [], [], 30)[0]
    with pytest.raises(HookFailed):
        await running


@pytest.mark.parametrize(
    "kind", [pytest.param(one, marks=pytest.mark.needs(f"mkfs.{one}")) for one in ("xfs", "btrfs")]
)
@pytest.mark.skipif(not Path("/dev/loop-control").exists(), reason="this machine has no loop devices")
def test_with_reflinks_a_snapshot_shares_the_volumes_blocks(kind, tmp_path, monkeypatch):
    # A recently written file would be read again regardless.
    monkeypatch.setattr(differ, "_MARGIN_NS", 0)
    image, disk = tmp_path / "image", tmp_path / "disk"
    disk.mkdir()
    with image.open("wb") as file:
        file.truncate(320 << 20)
    subprocess.run([f"mkfs.{kind}", "-q", image], check=True)
    mounted = subprocess.run(["mount", "-o", "loop", image, disk], capture_output=True, text=True, check=False)
    if "unknown filesystem type" in mounted.stderr:
        pytest.skip(f"this kernel has no {kind}")
    mounted.check_returncode()
    try:
        volume, snapshot = disk / "volume", disk / "shadow"
        volume.mkdir()
        (volume / "table").write_bytes(os.urandom(16 << 20))
        (volume / "small").write_bytes(b"longer than afterwards")
        os.link(volume / "small", volume / "twin")
        if kind == "btrfs":
            # No copy-on-write, as recommended for databases. Such a file cannot be cloned into an ordinary one.
            (volume / "log").touch()
            subprocess.run(["chattr", "+C", volume / "log"], check=True)
        (volume / "log").write_bytes(b"begin")
        mirror = Mirror(volume, snapshot)
        with closing(mirror), (volume / "table").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
            mapped[:5] = b"first"
            os.fsync(file.fileno())
            free = os.statvfs(disk).f_bfree
            mirror.run(settle=True)
            mirror.finish()
            assert (free - os.statvfs(disk).f_bfree) * 4096 < 1 << 20
            mapped[:5] = b"later"
            (volume / "small").write_bytes(b"short")
            (volume / "log").write_bytes(b"commit")
            assert (snapshot / "table").read_bytes()[:5] == b"first"
            mirror.run(settle=False)
            mirror.finish()
            assert account(snapshot) == account(volume)
    finally:
        subprocess.run(["umount", disk], check=True)


async def test_a_lost_volume_is_not_recreated(world, runtime):
    container = world.container("true", mounts=[Mount(type=Mount.TYPE_VOLUME, source="data", target="/data")])
    container.task.existing_volumes.append("data")
    with pytest.raises(BadContainer, match="has lost volume data"):
        await runtime.create(container)
    assert runtime.volumes.all() == []
