"""The client's watch, against the real control API."""

import asyncio

import grpc
import pytest

from flota.client.session import connect
from flota.client.watch import Selector, watch_until
from flota.v1.control_pb2 import RemoveServiceRequest


def names(view):
    return sorted(service.spec.annotations.name for service in view.services.values())


@pytest.mark.parametrize("code", [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED])
def test_objects_removed_during_a_reconnect_leave_the_view(swarm, flota, code) -> None:
    for name in ("db", "web"):
        assert flota("service", "create", "-d", "--name", name, "busybox").status == 0
    checks = []

    def is_done(view) -> bool:
        checks.append((view.is_first, names(view)))
        if len(checks) > 1:
            return True
        swarm.run(swarm.control.RemoveService(RemoveServiceRequest(service_id=swarm.cluster.service("db").id), None))
        raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata())

    async def watch() -> None:
        async with connect(swarm.host) as session:
            await watch_until(session, [Selector(kind="service")], is_done)

    asyncio.run(watch())
    assert checks == [(True, ["db", "web"]), (True, ["web"])]


def test_the_condition_is_checked_on_a_timer_without_changes(swarm, flota) -> None:
    assert flota("service", "create", "-d", "--name", "web", "busybox").status == 0
    changes = []

    def is_done(view) -> bool:
        changes.append(len(view.changes))
        return len(changes) == 3

    async def watch() -> None:
        async with connect(swarm.host) as session:
            await watch_until(session, [Selector(kind="service")], is_done, next_check=lambda: 0.01)

    asyncio.run(watch())
    assert changes == [1, 0, 0]
