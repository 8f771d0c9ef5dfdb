"""Full, read-only and corrupt disks: a manager acknowledges only durable writes, reports the error, and recovers when
it can. The file systems are real: a small tmpfs, and ext4 in a file.
"""

import asyncio
import contextlib
import itertools
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import grpc
import pytest

from flota.v1.local_pb2 import InfoResponse
from flota.v1.specs_pb2 import ClusterSpec
from tests.cluster.daemon.commands import create_service, flota, services
from tests.cluster.daemon.daemons import Daemon, eventually, is_refused, is_voter, refusal

FULL = "No space left on device"


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[Callable[..., None]]:
    """Create mounts that are unmounted after the test."""
    mounted: list[Path] = []

    def make(target: Path, *arguments: str) -> None:
        target.mkdir(exist_ok=True)
        subprocess.run(["mount", *arguments, str(target)], check=True, capture_output=True)
        mounted.append(target)

    yield make
    for target in mounted:
        subprocess.run(["umount", "--lazy", str(target)], check=False, capture_output=True)


@pytest.fixture
async def three(tmp_path: Path, mount: Callable[..., None], make_daemons: list[Daemon]) -> AsyncIterator[list[Daemon]]:
    """Three daemons. The first one's state directory is on a 2 MiB disk."""
    make_daemons.extend(Daemon(tmp_path, name) for name in ("a", "b", "c"))
    mount(make_daemons[0].state, "-t", "tmpfs", "-o", "size=2m", "none")
    await asyncio.gather(*(daemon.start() for daemon in make_daemons))
    yield make_daemons
    # Stop the daemons before their disks are unmounted.
    await asyncio.gather(*(daemon.end() for daemon in make_daemons))


async def run(*argv: str, check: bool = True) -> None:
    await asyncio.to_thread(subprocess.run, argv, check=check, capture_output=True)


def fill(daemon: Daemon) -> Path:
    """Fill the daemon's disk completely, and return the filler file."""
    ballast = daemon.state / "ballast"
    with ballast.open("ab", buffering=0) as file:
        for size in (1 << 16, 4096):
            with contextlib.suppress(OSError):
                while file.write(bytes(size)):
                    pass
    return ballast


async def says(daemon: Daemon, words: str) -> bool:
    info = await daemon.info()
    return info.state == InfoResponse.STATE_ERROR and words in info.error


async def is_well(daemon: Daemon) -> bool:
    info = await daemon.info()
    return (info.state, info.error) == (InfoResponse.STATE_ACTIVE, "")


async def use_up_the_reserve(daemon: Daemon) -> str:
    """Add node labels, which a full disk still allows, until an update is refused. Return the error."""
    node_id = (await daemon.info()).node_id
    for number in range(100):
        ran = await flota(daemon, "node", "update", "--label-add", f"a{number}={'x' * 4000}", node_id)
        if ran.status:
            return ran.err
    raise AssertionError("the reserve never ran out")


async def write_until_full(daemon: Daemon, written: set[str]) -> str:
    """Create services until one is refused, and return the error."""
    for number in range(10_000):
        name = f"s{len(written)}-{number}"
        try:
            await create_service(daemon, name)
        except grpc.aio.AioRpcError as error:
            return error.details() or ""
        written.add(name)
    raise AssertionError("the disk never filled")


async def test_a_leader_with_a_full_disk_hands_over_and_rejoins_when_space_is_freed(three: list[Daemon]) -> None:
    first, second, third = three
    begun = await first.init()
    await asyncio.gather(*(daemon.join(begun.tokens.manager, begun.address) for daemon in (second, third)))
    await create_service(first, "before")
    ballast = fill(first)
    written, numbers = {"before"}, itertools.count()

    # Calls through the other managers keep working, and the next leader stores every write that it acknowledges.
    async def led_by_another() -> bool:
        # Another name each time: a call that failed may have been carried out.
        name = f"s{next(numbers)}"
        await create_service(second, name)
        written.add(name)
        nodes = await second.nodes()
        return not nodes[begun.node_id].manager_status.leader and any(n.manager_status.leader for n in nodes.values())

    await eventually(led_by_another, 60)
    # The leader hands over while it can still write, and is a follower until its reserve is used up.
    assert await is_well(first)

    async def takes_no_part() -> bool:
        await led_by_another()
        return await says(first, FULL)

    await eventually(takes_no_part, 60)
    assert "this manager takes no part" in (await first.info()).error

    ballast.unlink()
    await eventually(lambda: is_well(first))
    assert written <= await eventually(lambda: services(first))
    await create_service(first, "after")
    nodes = await first.nodes()
    assert is_voter(nodes[begun.node_id])


async def test_a_sole_manager_with_a_full_disk_refuses_writes_and_serves_stale_reads(
    tmp_path: Path, mount: Callable[..., None], make_daemons: list[Daemon]
) -> None:
    only = Daemon(tmp_path, "only")
    make_daemons.append(only)
    mount(only.state, "-t", "tmpfs", "-o", "size=2m", "none")
    await only.start()
    await only.init()
    try:
        await create_service(only, "before")
        ballast = fill(only)
        written: set[str] = set()
        refused = await write_until_full(only, written)
        assert refused.startswith("the leader's disk is full"), refused
        denied = {f"s{len(written)}-{len(written)}"}
        # The reserve outlasts a restart.
        await only.stop()
        fill(only)
        await only.start()
        await eventually(lambda: services(only))
        assert (await flota(only, "service", "rm", "before")).status == 0
        assert f"this manager cannot write to its disk: [Errno 28] {FULL}" in await use_up_the_reserve(only)
        await eventually(lambda: says(only, FULL))
        # Further writes fail at once. Acknowledged writes can be read, and are marked stale.
        assert FULL in (await refusal(create_service(only, "more")))[1]
        assert FULL in await only.staleness()
        assert await services(only) >= written
        assert await only.staleness()

        ballast.unlink()
        await eventually(lambda: is_well(only))
        await create_service(only, "after")
        # All acknowledged writes survive a restart.
        await only.stop()
        await only.start()
        found = await eventually(lambda: services(only))
        assert found >= written | {"after"}
        assert not found & {*denied, "before"}
    finally:
        await only.end()


@pytest.mark.needs("mkfs.ext4")
@pytest.mark.skipif(not Path("/dev/loop-control").exists(), reason="this machine has no loop devices")
async def test_a_read_only_disk_is_reported_and_earlier_writes_survive_the_repair(
    tmp_path: Path, mount: Callable[..., None], make_daemons: list[Daemon]
) -> None:
    only = Daemon(tmp_path, "only")
    make_daemons.append(only)
    image = tmp_path / "disk"
    with image.open("wb") as file:
        file.truncate(64 << 20)
    await run("mkfs.ext4", "-q", str(image))
    mount(only.state, "-o", "loop", str(image))
    (only.state / "lost+found").rmdir()
    await only.start()
    try:
        await only.init()
        await create_service(only, "before")
        # Simulate ext4's reaction to a disk failure (errors=remount-ro).
        await run("mount", "-o", "remount,abort", str(only.state), check=False)
        assert await eventually(lambda: is_refused(create_service(only, "lost"), "cannot write to its disk"))
        await eventually(lambda: says(only, "takes no part: [Errno"))
        assert "before" in await services(only)
        await only.stop()
        await run("umount", str(only.state))
        # Repair a copy: a mount namespace created in the meantime may still have the broken image mounted.
        repaired = tmp_path / "repaired"
        await run("cp", "--sparse=always", str(image), str(repaired))
        await run("fsck.ext4", "-y", str(repaired), check=False)
        await run("mount", "-o", "loop", str(repaired), str(only.state))
        await only.start()
        assert "before" in await eventually(lambda: services(only))
        await create_service(only, "after")
    finally:
        await only.end()


async def test_a_corrupt_raft_log_is_refused_with_its_offset_and_a_remedy(one: Daemon) -> None:
    await one.init()
    for number in range(5):
        await create_service(one, f"s{number}")
    await one.stop()
    segment = sorted((one.state / "raft/log").glob("*.log"))[-1]
    data = bytearray(segment.read_bytes())
    at = len(data) // 2
    data[at : at + 64] = bytes(64)
    segment.write_bytes(data)
    await one.start()
    await eventually(lambda: says(one, f"{segment}, offset "))
    error = (await one.info()).error
    for words in ("the log is damaged", "join again, or restore a backup"):
        assert words in error
    # The log is left unchanged for inspection.
    assert segment.read_bytes() == data
    assert await is_refused(one.nodes(), str(segment))


async def test_snapshot_interval_and_retention_are_honoured(one: Daemon) -> None:
    spec = ClusterSpec()
    spec.raft.snapshot_interval, spec.raft.keep_old_snapshots = 10, 2
    await one.init(spec=spec)

    def kept() -> list[str]:
        return sorted(path.name for path in (one.state / "raft/snapshots").glob("*.snap"))

    async def three_newer(first: str) -> bool:
        await create_service(one, f"s{next(numbers)}")
        return len(kept()) == 3 and kept()[0] > first

    numbers = itertools.count()
    (oldest,) = kept()
    await eventually(lambda: three_newer(oldest))
    await one.stop()
    await one.start()
    assert len(await eventually(lambda: services(one))) == next(numbers)
