"""A create that is retried after a lost response or a leader change creates only one object."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest

from flota.client.session import Session, failure_of
from flota.manager.control.servicer import Control
from flota.rpc.channels import local_channel
from flota.rpc.errors import NoLeader, Undecided
from flota.rpc.idempotency import IDEMPOTENCY_KEY, IdempotentCreates
from flota.rpc.servers import local_server
from flota.rpc.trailers import UNDECIDED_KEY, has_trailer
from flota.v1 import control_pb2 as api
from flota.v1.control_pb2_grpc import ControlStub, add_ControlServicer_to_server
from tests.unit.manager.control.cluster import ControlPlane


def service(name: str = "") -> api.CreateServiceRequest:
    request = api.CreateServiceRequest()
    request.spec.annotations.name = name
    request.spec.task.container.image = "busybox"
    return request


def network() -> api.CreateNetworkRequest:
    request = api.CreateNetworkRequest()
    request.spec.annotations.name = "back"
    return request


def file(request: Any) -> Any:
    request.spec.annotations.name = "key"
    request.spec.data = b"content"
    return request


CREATES: dict[str, Callable[[], Any]] = {
    "Service": lambda: service("web"),
    "Network": network,
    "Secret": lambda: file(api.CreateSecretRequest()),
    "Config": lambda: file(api.CreateConfigRequest()),
}


class Losing(Control):
    """Commits each change, but raises `loses()` instead of responding to the next `lost` calls."""

    lost = 0
    loses: Callable[[], Exception] = staticmethod(lambda: Undecided(f"leadership was lost. {Undecided.perhaps}"))

    async def _operate(self, change: Callable[..., Any]) -> Any:
        result = await super()._operate(change)
        if self.lost:
            self.lost -= 1
            raise self.loses()
        return result

    async def CreateService(self, request: Any, context: Any) -> Any:
        try:
            return await super().CreateService(request, context)
        except ConnectionError:
            # Simulate a broken connection: the error has no trailer that marks it as a handler's response.
            await context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")


class LeadsHere:
    """A router for which this process is the leader. If `refusal` is set, there is no leader."""

    refusal: NoLeader | None = None

    def check_ready(self) -> None:
        pass

    async def leader_channel(self) -> None:
        if self.refusal is not None:
            raise self.refusal

    def commit_error(self) -> None:
        return None


@pytest.fixture
def control(cluster: ControlPlane) -> Losing:
    return Losing(cluster.store, cluster.clock, cluster.random, lambda: cluster.members)


@pytest.fixture
def router() -> LeadsHere:
    return LeadsHere()


@pytest.fixture
async def socket(control: Losing, router: LeadsHere, tmp_path: Path) -> AsyncIterator[str]:
    server = local_server(tmp_path / "s", router)
    add_ControlServicer_to_server(control, server)
    await server.start()
    yield f"unix://{tmp_path}/s"
    await server.stop(0)


@pytest.mark.parametrize("kind", CREATES)
async def test_a_repeated_create_returns_the_same_object_only_with_the_same_key(socket: str, kind: str) -> None:
    async with local_channel(socket) as channel:
        create = getattr(ControlStub(channel), f"Create{kind}")
        key = ((IDEMPOTENCY_KEY, "k1"),)
        first = await create(CREATES[kind](), metadata=key)
        assert await create(CREATES[kind](), metadata=key) == first
        for metadata in ((), ((IDEMPOTENCY_KEY, "k2"),)):
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await create(CREATES[kind](), metadata=metadata)
            assert refused.value.code() == grpc.StatusCode.ALREADY_EXISTS
        # The same key with a different spec is a different request.
        other = CREATES[kind]()
        other.spec.annotations.name = "other"
        answer = await create(other, metadata=key)
        assert getattr(answer, kind.lower()).id != getattr(first, kind.lower()).id


async def test_an_unnamed_service_is_created_once_per_key(cluster: ControlPlane, socket: str) -> None:
    async with local_channel(socket) as channel:
        create = ControlStub(channel).CreateService
        made = [await create(service(), metadata=((IDEMPOTENCY_KEY, key),)) for key in ("a", "a", "b")]
    assert made[0] == made[1] != made[2]
    assert len(cluster.store.services) == 2


async def test_the_server_retries_a_keyed_create_after_losing_leadership(
    cluster: ControlPlane, control: Losing, socket: str
) -> None:
    control.lost = 2
    async with local_channel(socket) as channel:
        answer = await ControlStub(channel).CreateService(service(), metadata=((IDEMPOTENCY_KEY, "k"),))
        assert [answer.service.id] == [one.id for one in cluster.store.services]
        control.lost = 1
        with pytest.raises(grpc.aio.AioRpcError, match="may still be") as refused:
            await ControlStub(channel).CreateService(service("old-client"))
        assert has_trailer(refused.value.trailing_metadata(), UNDECIDED_KEY)


async def test_the_client_retries_after_a_lost_response(cluster: ControlPlane, control: Losing, socket: str) -> None:
    control.lost, control.loses = 1, ConnectionError
    async with local_channel(socket, [IdempotentCreates()]) as channel:
        answer = await ControlStub(channel).CreateService(service())
    assert control.lost == 0
    assert [answer.service.id] == [one.id for one in cluster.store.services]


async def test_a_loss_that_is_noticed_late_is_retried_too(control: Losing, socket: str, monkeypatch) -> None:
    late = []
    monkeypatch.setattr("flota.rpc.idempotency.time", SimpleNamespace(monotonic=lambda: 1.0 + sum(late)))
    control.lost, control.loses = 1, lambda: late.append(17.0) or ConnectionError()
    async with local_channel(socket, [IdempotentCreates()]) as channel:
        await ControlStub(channel).CreateService(service())
    assert late == [17.0]


async def test_a_broken_connection_is_reported_as_an_unknown_outcome(control: Losing, socket: str, monkeypatch) -> None:
    monkeypatch.setattr("flota.rpc.idempotency._TIMEOUT", 0.0)
    control.lost, control.loses = 1000, ConnectionError
    async with local_channel(socket, [IdempotentCreates()]) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as lost:
            await ControlStub(channel).CreateService(service())
    said = f"Lost the connection to tcp://m1 (Socket closed). {Undecided.perhaps}"
    assert str(failure_of(lost.value, "tcp://m1")) == said


async def test_a_change_waits_out_a_pause_of_the_quorum_and_the_user_learns_of_slow_disks(
    control: Losing, router: LeadsHere, socket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flota.client.connection.slow_calls.COMMAND_NOTICE_DELAY", 0.1)
    router.refusal = NoLeader("the swarm has lost its quorum")
    router.refusal.may_be_pause = True
    control.slow_disks = lambda: "m2 (3.0 s for a write)"
    warnings = []

    def warn(text: str) -> None:
        warnings.append(text)
        router.refusal = None

    session = Session(socket, warn=warn)
    try:
        await session.control.CreateService(service("web"))
    finally:
        await session.close()
    assert warnings == ["waiting for a slow disk on m2 (3.0 s for a write)"]


async def test_an_error_after_an_ambiguous_attempt_warns_that_the_change_may_be_applied(
    control: Losing, router: LeadsHere, socket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flota.rpc.idempotency._TIMEOUT", 0.3)

    def lose() -> Exception:
        router.refusal = NoLeader("the swarm has lost its quorum")
        return Undecided("leadership was lost")

    control.lost, control.loses = 1, lose
    async with local_channel(socket, [IdempotentCreates()]) as channel:
        with pytest.raises(grpc.aio.AioRpcError, match=r"lost its quorum.*may still be") as refused:
            await ControlStub(channel).CreateService(service())
        assert has_trailer(refused.value.trailing_metadata(), UNDECIDED_KEY)
        # A request that was never proposed is refused immediately and definitively.
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await ControlStub(channel).CreateService(service("never"))
        assert refused.value.details() == "the swarm has lost its quorum"
        assert not has_trailer(refused.value.trailing_metadata(), UNDECIDED_KEY)
