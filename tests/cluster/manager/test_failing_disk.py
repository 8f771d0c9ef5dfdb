"""A disk whose syncs fail (failing_disk.py): no acknowledged write is lost, and no lost write is acknowledged."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from pathlib import Path

import grpc.aio
import pytest

from flota.rpc.channels import local_channel
from flota.v1.control_pb2 import CreateConfigRequest, ListConfigsRequest
from flota.v1.local_pb2 import WatchManagerRequest
from flota.v1.local_pb2_grpc import ManagerHereStub
from flota.v1.specs_pb2 import ConfigSpec
from tests.cluster.manager import log_on_disk
from tests.cluster.manager.failing_disk import FailingDisk, FailingSyncs
from tests.cluster.manager.processes import ManagerProcess

TIMEOUT = 60


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[FailingDisk]:
    with FailingDisk(tmp_path) as disk:
        yield disk


@pytest.fixture
async def managers(disk: FailingDisk, tmp_path: Path) -> AsyncIterator[list[ManagerProcess]]:
    made = [ManagerProcess(tmp_path, name) for name in ("m1", "m2", "m3")]
    made[0].raft_directory, made[0].prefix = disk.path / "raft", disk.prefix
    yield made
    for manager in made:
        await manager.end()


async def write(manager: ManagerProcess, name: str) -> str:
    """Create a config, retrying until the write is acknowledged."""
    spec = ConfigSpec(data=bytes(4000))
    spec.annotations.name = name
    async with asyncio.timeout(TIMEOUT), manager.control() as control:
        while True:
            try:
                await control.CreateConfig(CreateConfigRequest(spec=spec), timeout=10)
                return name
            except grpc.aio.AioRpcError as error:
                if error.code() == grpc.StatusCode.ALREADY_EXISTS:
                    return name
            await asyncio.sleep(0.05)


async def names(manager: ManagerProcess) -> set[str]:
    async with asyncio.timeout(TIMEOUT), manager.control() as control:
        while True:
            with suppress(grpc.aio.AioRpcError):
                answer = await control.ListConfigs(ListConfigsRequest(), timeout=10)
                return {config.spec.annotations.name for config in answer.configs}
            await asyncio.sleep(0.05)


async def problem(manager: ManagerProcess, there: bool) -> str:
    """Wait until the manager reports a disk problem to its daemon, or no longer does; return the report."""
    async with asyncio.timeout(TIMEOUT), local_channel(f"unix://{manager.socket}") as channel:
        async for report in ManagerHereStub(channel).WatchManager(WatchManagerRequest()):
            if bool(report.trouble) == there:
                return report.trouble
    raise AssertionError


@pytest.mark.timeout(400)
async def test_a_leader_whose_syncs_fail_steps_down_and_comes_back_with_everything(
    managers: list[ManagerProcess], disk: FailingDisk
) -> None:
    first, second, third = managers
    assert await first.init() == "ready"
    assert await second.join(first) == "ready"
    assert await third.join(first) == "ready"
    acknowledged = {await write(second, f"before{number}") for number in range(5)}
    disk.fail()
    # A few writes may fit in the last block. After that, the leader cannot persist entries and another takes over.
    acknowledged |= {await write(second, f"meanwhile{number}") for number in range(20)}
    assert "No space left on device" in await problem(first, there=True)
    assert "the disk cannot be written: not taking part until it can" in (first.directory / "log").read_text()
    assert await names(third) == acknowledged
    # The other managers report the failed manager's disk error.
    async with asyncio.timeout(TIMEOUT):
        while not (told := {node.manager_status.trouble for node in await second.nodes()} - {""}):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert "No space left on device" in told.pop()
    # A second failure loses the quorum. The manager that cannot write must acknowledge nothing.
    await third.kill()
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        async with first.control() as control:
            await control.CreateConfig(CreateConfigRequest(spec=ConfigSpec(data=b"x")), timeout=60)
    assert refused.value.code() != grpc.StatusCode.DEADLINE_EXCEEDED
    assert await third.start(third.config()) == "ready"
    disk.mend()
    assert await problem(first, there=False) == ""
    acknowledged.add(await write(first, "afterwards"))
    # All lose power at once.
    for manager in managers:
        await manager.kill()
    disk.lose_power()
    for manager in managers:
        assert await manager.start(manager.config()) == "ready"
    for manager in managers:
        assert await names(manager) == acknowledged


@pytest.mark.needs("libfiu")
@pytest.mark.timeout(400)
async def test_a_leader_with_io_errors_is_reported_by_the_others_and_rejoins_after_the_repair(
    tmp_path: Path,
) -> None:
    first, second, third = managers = [ManagerProcess(tmp_path, name) for name in ("m1", "m2", "m3")]
    broken = FailingSyncs(tmp_path)
    first.environment = {**first.environment, **broken.environment}

    async def tell(what: Callable[[int], None]) -> None:
        assert first.process is not None
        async with asyncio.timeout(TIMEOUT):
            await asyncio.to_thread(what, first.process.pid)

    async def why_not(manager: ManagerProcess) -> str:
        """Write until a refusal names the missing managers, and return that message."""
        async with asyncio.timeout(TIMEOUT), manager.control() as control:
            while True:
                with pytest.raises(grpc.aio.AioRpcError) as refused:
                    await control.CreateConfig(CreateConfigRequest(spec=ConfigSpec(data=b"x")), timeout=10)
                if "Missing" in (said := refused.value.details() or ""):
                    return said
                await asyncio.sleep(0.05)

    try:
        assert await first.init() == "ready"
        assert await second.join(first) == "ready"
        assert await third.join(first) == "ready"
        acknowledged = {await write(second, f"before{number}") for number in range(3)}
        await tell(broken.fail)
        acknowledged |= {await write(second, f"meanwhile{number}") for number in range(3)}
        assert "Input/output error" in await problem(first, there=True)
        assert "the disk cannot be written: not taking part until it can" in (first.directory / "log").read_text()
        assert await names(third) == acknowledged
        await third.kill()
        assert "its disk refuses: [Errno 5] Input/output error" in await why_not(second)
        assert await third.start(third.config()) == "ready"
        await tell(broken.mend)
        assert await problem(first, there=False) == ""
        acknowledged.add(await write(first, "afterwards"))
        # The manager is killed while its disk is broken, and restarts on a working disk.
        await tell(broken.fail)
        acknowledged |= {await write(second, f"again{number}") for number in range(3)}
        await first.kill()
        assert await first.start(first.config()) == "ready"
        for manager in managers:
            assert await names(manager) == acknowledged
    finally:
        for manager in managers:
            await manager.end()


def test_entries_left_in_the_page_cache_by_a_failed_sync_are_not_loaded(disk: FailingDisk) -> None:
    log = [*disk.prefix, sys.executable, log_on_disk.__file__, str(disk.path / "raft")]

    def read() -> list[int] | str:
        done = subprocess.run([*log, "read"], capture_output=True, text=True, check=False)
        return list(map(int, done.stdout.split())) if done.returncode == 0 else done.stderr.splitlines()[-1]

    with subprocess.Popen([*log, "write"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as writer:
        assert writer.stdout is not None
        assert [int(writer.stdout.readline()) for _ in range(3)] == [1, 2, 3]
        disk.fail()
        rest, _ = writer.communicate("go on\n")
    on_disk = [1, 2, 3, *map(int, rest.split())]
    assert len(on_disk) < 50
    disk.mend()
    # Linux 7 fails reads of unwritten pages until a remount. Older kernels return the disk's content.
    assert read() in (on_disk, "OSError: [Errno 5] Input/output error")
    disk.lose_power()
    assert read() == on_disk
