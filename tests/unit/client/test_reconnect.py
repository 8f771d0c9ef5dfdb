"""Streams are reopened after a leader change, however long they were idle."""

import asyncio
from types import SimpleNamespace

import grpc
import pytest

from flota.client import logs, reconnect
from flota.client.session import Session
from flota.node.node import NOT_MANAGER
from flota.rpc import resuming
from flota.v1.logs_pb2 import LogOptions, LogSelector, SubscribeLogsMessage

LOST = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())
CANCELLED = grpc.aio.AioRpcError(grpc.StatusCode.CANCELLED, grpc.aio.Metadata(), grpc.aio.Metadata())


@pytest.fixture
async def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A clock that the test advances manually."""
    clock = SimpleNamespace(now=1000.0)
    loop = SimpleNamespace(time=lambda: clock.now)
    monkeypatch.setattr(resuming, "time", SimpleNamespace(monotonic=loop.time))
    monkeypatch.setattr(resuming, "RETRY_SECONDS", 0)
    monkeypatch.setattr(reconnect, "asyncio", SimpleNamespace(get_running_loop=lambda: loop, sleep=asyncio.sleep))
    monkeypatch.setattr(reconnect, "RETRY_SECONDS", 0)
    return clock


async def test_an_idle_watch_is_retried_for_30_seconds_after_a_disconnect(clock: SimpleNamespace) -> None:
    attempts = []

    async def read(hear) -> bool:
        if not attempts:
            hear()
        clock.now += 20 if attempts else 3600
        attempts.append(clock.now)
        raise LOST

    with pytest.raises(grpc.aio.AioRpcError):
        await reconnect.until_true(Session("unix:///nowhere"), read)
    assert attempts == [4600, 4620, 4640]


@pytest.mark.parametrize(("answers", "error"), [(0, LOST), (1, LOST), (1, CANCELLED)])
async def test_an_idle_log_stream_is_retried_for_30_seconds_after_a_disconnect(
    clock: SimpleNamespace, answers: int, error: Exception
) -> None:
    attempts = []

    async def subscribe(request):
        for _ in range(0 if attempts else answers):
            yield SubscribeLogsMessage()
        clock.now += 20 if attempts else 3600
        attempts.append(clock.now)
        raise error

    session = SimpleNamespace(logs=SimpleNamespace(SubscribeLogs=subscribe), doubt_manager=lambda: None)
    with pytest.raises(grpc.aio.AioRpcError):
        await logs.follow(session, LogSelector(), LogOptions(follow=True), logs._Collector())
    assert attempts == [4600, 4620, 4640]


async def test_a_stream_outlasts_a_demotion_only_if_there_are_other_managers(monkeypatch):
    monkeypatch.setattr(Session, "doubt_manager", lambda _: None)
    trailers = grpc.aio.Metadata(("flota-reason", "not-a-manager"))
    errors = [grpc.aio.AioRpcError(grpc.StatusCode.FAILED_PRECONDITION, grpc.aio.Metadata(), trailers, NOT_MANAGER)] * 2

    async def read(_):
        if errors:
            raise errors.pop()
        return True

    with pytest.raises(grpc.aio.AioRpcError):
        await reconnect.until_true(Session("ssh://m1"), read)
    await reconnect.until_true(Session("ssh://m1,m2"), read)
    assert not errors
