"""The leader's process is suspended like a paused virtual machine, and receives requests as it resumes."""

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import grpc
import grpc.aio
import pytest

from flota.v1.control_pb2 import (
    CreateConfigRequest,
    ListNodesRequest,
    RemoveConfigRequest,
    UpdateConfigRequest,
)
from flota.v1.specs_pb2 import ConfigSpec
from tests.cluster.manager.processes import ManagerProcess


@pytest.fixture
async def managers(tmp_path: Path) -> AsyncIterator[list[ManagerProcess]]:
    made = [ManagerProcess(tmp_path, name) for name in ("m1", "m2", "m3")]
    yield made
    for manager in made:
        await manager.end()


def new(name: str) -> CreateConfigRequest:
    spec = ConfigSpec(data=name.encode())
    spec.annotations.name = name
    return CreateConfigRequest(spec=spec)


async def test_a_resumed_leader_does_not_answer_from_stale_state(
    managers: list[ManagerProcess],
) -> None:
    first, second, third = managers
    assert [await first.init(), await second.join(first), await third.join(first)] == ["ready"] * 3
    async with first.control() as sleeper, second.control() as others:
        gone = (await sleeper.CreateConfig(new("gone"))).config
        old = (await sleeper.CreateConfig(new("x"))).config
        assert first.process is not None
        first.process.send_signal(signal.SIGSTOP)
        try:
            async with asyncio.timeout(60):
                led_by = first.config().node_id
                while led_by == first.config().node_id:
                    with suppress(grpc.aio.AioRpcError):
                        nodes = (await others.ListNodes(ListNodesRequest(), timeout=5)).nodes
                        led_by = next((node.id for node in nodes if node.manager_status.leader), led_by)
                    await asyncio.sleep(0.05)
            made = (await others.CreateConfig(new("made"))).config
            await others.RemoveConfig(RemoveConfigRequest(config_id=gone.id))
            newer = UpdateConfigRequest(config_id=old.id, version=old.meta.version, spec=old.spec)
            newer.spec.annotations.labels["v"] = "2"
            await others.UpdateConfig(newer)
            # These requests are sent after the new leader has acknowledged all three writes.
            answers = [
                asyncio.ensure_future(call)
                for call in (
                    sleeper.RemoveConfig(RemoveConfigRequest(config_id=made.id)),
                    sleeper.CreateConfig(new("gone")),
                    sleeper.UpdateConfig(
                        UpdateConfigRequest(config_id=old.id, version=old.meta.version, spec=old.spec)
                    ),
                )
            ]
            await asyncio.sleep(0)
        finally:
            first.process.send_signal(signal.SIGCONT)
        removed, created, updated = await asyncio.gather(*answers, return_exceptions=True)
    # The old leader may return UNAVAILABLE, but never a result based on its state before the suspension.
    for answer in (removed, created):
        assert not isinstance(answer, BaseException) or answer.code() == grpc.StatusCode.UNAVAILABLE, answer
    assert isinstance(updated, grpc.aio.AioRpcError)
    assert updated.code() in (grpc.StatusCode.ABORTED, grpc.StatusCode.UNAVAILABLE), updated
