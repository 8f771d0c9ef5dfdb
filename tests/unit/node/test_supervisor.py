"""How the daemon starts and restarts a child process, on virtual time."""

import asyncio
import os
from unittest.mock import AsyncMock

import pytest

from flota.node.process import ChildFailed, ChildProcess
from flota.node.supervisor import Child
from flota.rpc.errors import Unavailable
from flota.v1.process_pb2 import WorkerConfig
from tests.simulation.scenes import on_virtual_time


@pytest.fixture
def process(monkeypatch):
    """The process of every start. Once it is ready, it runs for an hour."""

    async def ended():
        await asyncio.sleep(3600)

    process = AsyncMock(ChildProcess, pid=os.getpid(), failure="", ended=ended)
    monkeypatch.setattr(ChildProcess, "start", AsyncMock(return_value=process))
    monkeypatch.setattr("flota.node.supervisor.local_channel", lambda address: AsyncMock())
    monkeypatch.setattr("flota.node.supervisor.conditions.report", lambda *_, **__: None)
    return process


@pytest.fixture
def child(process, tmp_path):
    return Child("worker", [], tmp_path / "worker.sock", tmp_path / "worker.pid")


@on_virtual_time
async def test_a_child_has_a_channel_and_a_pid_file_from_its_start_to_its_stop(child, tmp_path):
    await asyncio.wait_for(child.start(WorkerConfig), 1)
    assert child.channel is not None
    assert (tmp_path / "worker.pid").exists()
    await child.stop()
    assert not (tmp_path / "worker.pid").exists()
    with pytest.raises(Unavailable, match="this node's worker is not running"):
        await child.channel_within(1)


@pytest.mark.parametrize("error", [ChildFailed("the disk is full"), KeyError("a defect")])
@on_virtual_time
async def test_a_failed_start_reports_its_reason_and_is_not_repeated(child, process, error):
    process.configure.side_effect = error
    with pytest.raises(ChildFailed, match=error.args[0]):
        await asyncio.wait_for(child.start(WorkerConfig), 1)
    assert not child.wanted


@on_virtual_time
async def test_a_child_that_must_run_is_started_again_until_it_is_ready(child, process):
    process.configure.side_effect = [ChildFailed("the disk is full"), KeyError("a defect"), None]
    await child.ensure_running(WorkerConfig)
    await asyncio.wait_for(child.until_ready(), 1)
    assert process.end.await_count == 2
    await child.stop()
