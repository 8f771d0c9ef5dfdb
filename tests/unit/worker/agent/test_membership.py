"""A worker's session with a real dispatcher over mutual TLS: assignments, and behaviour when managers fail."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest

from flota.manager.ca.certificates import Signer, create_request, create_root
from flota.manager.reports.availability import is_restarting
from flota.rpc.auth.callers import Trust
from flota.rpc.auth.identity import Identity
from flota.rpc.servers import node_server
from flota.v1.dispatcher_pb2 import (
    AssignmentChange,
    AssignmentsMessage,
    AssignmentsRequest,
    HeartbeatRequest,
    HeartbeatResponse,
    ReportAnswer,
    SessionMessage,
    SessionRequest,
    WorkerReport,
)
from flota.v1.dispatcher_pb2_grpc import DispatcherServicer, add_DispatcherServicer_to_server
from flota.v1.objects_pb2 import NodeDescription
from flota.v1.types_pb2 import NodeAvailability, NodeRole, Peer, TaskState, TaskStatus
from flota.worker.agent.description import Description
from flota.worker.agent.dialer import Dialer
from flota.worker.agent.link import Companion, Link
from flota.worker.agent.managers import Managers
from flota.worker.agent.membership import Membership, SessionMessages, Taker
from flota.worker.agent.reporter import Reporter
from tests.addresses import free_address
from tests.unit.manager.dispatcher.swarm import DISCONNECTED, DOWN, READY, RUNNING, DispatcherSwarm, key_of, task
from tests.unit.manager.dispatcher.wire import Wire

TIMEOUT = 60.0


class Taken:
    """Records the assignments that it receives."""

    def __init__(self) -> None:
        self.messages: list[tuple[bool, list[tuple[str, ...]]]] = []
        self.keys: set[tuple[str, ...]] = set()
        self._news = asyncio.Event()

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        changes = list(changes)
        self.messages.append((complete, [key_of(change) for change in changes]))
        if complete:
            self.keys.clear()
        for change in changes:
            if change.action == AssignmentChange.ACTION_REMOVE:
                self.keys.discard(key_of(change))
            else:
                self.keys.add(key_of(change))
        self._news.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(TIMEOUT):
            while not condition():
                self._news.clear()
                await self._news.wait()

    @property
    def completes(self) -> int:
        """The number of complete sets received."""
        return sum(complete for complete, _ in self.messages)


class Member:
    """A running `Membership` of one node."""

    def __init__(
        self,
        identity: Identity,
        *addresses: str,
        before: Sequence[Taker] = (),
        companions: Sequence[Companion] = (),
        last_resort: Sequence[str] = (),
    ) -> None:
        self.taken = Taken()
        self.words = SessionMessages()
        self.reporter = Reporter()
        self.membership = Membership(
            identity, Managers(addresses, Random(2), last_resort), Description(lambda: NodeDescription(hostname="one")),
            [*before, self.taken], self.reporter, self.words, companions,
        )  # fmt: skip
        self.running = asyncio.create_task(self.membership.run())

    async def close(self) -> None:
        self.running.cancel()
        with suppress(asyncio.CancelledError):
            await self.running


@pytest.fixture
async def swarm(tmp_path: Path) -> AsyncIterator[DispatcherSwarm]:
    async with DispatcherSwarm(tmp_path).serving() as swarm:
        yield swarm


@asynccontextmanager
async def member(swarm: DispatcherSwarm, *addresses: str) -> AsyncIterator[Member]:
    await swarm.node("w1")
    one = Member(Identity(swarm._directory / "w1"), *(addresses or (swarm.address,)))
    try:
        yield one
    finally:
        await one.close()


async def test_a_worker_receives_its_assignments_and_their_changes(swarm: DispatcherSwarm) -> None:
    async with member(swarm) as one:
        await swarm.create(task("t1", "w1"))
        await one.taken.until(lambda: ("task", "t1") in one.taken.keys)
        assert one.taken.messages[0][0]
        await swarm.until(lambda: swarm.state("w1") == READY)
        stored = swarm.store.nodes.get("w1")
        assert stored is not None
        assert stored.description.hostname == "one"
        await swarm.remove("t1")
        await one.taken.until(lambda: not one.taken.keys)
        assert one.taken.completes == 1
        assert one.membership.connected
    # `connected` must be reset: while it is true, a crashed task waits for the managers to restart it.
    assert not one.membership.connected


async def test_assignments_of_several_fragments_arrive_whole(swarm: DispatcherSwarm) -> None:
    large, received = task("t1", "w1"), []
    large.spec.container.env.append("A=" + "x" * 200_000)
    await swarm.create(large)
    await swarm.node("w1")
    taker = SimpleNamespace(apply=lambda changes, complete: received.extend(changes))
    one = Member(Identity(swarm._directory / "w1"), swarm.address, before=[taker])
    try:
        await one.taken.until(lambda: ("task", "t1") in one.taken.keys)
    finally:
        await one.close()
    assert any(large.spec.container.env[0].encode() in change.SerializeToString() for change in received)


async def test_session_messages_reach_all_listeners(swarm: DispatcherSwarm) -> None:
    async with member(swarm) as one:
        words = one.words.all()
        async with asyncio.timeout(TIMEOUT):
            first = await anext(words)
            assert (first.node.id, first.root_ca) == ("w1", swarm.root_pem)
            await swarm.change(
                "w1", lambda node: setattr(node.spec, "availability", NodeAvailability.NODE_AVAILABILITY_DRAIN), "nodes"
            )
            second = await anext(words)
            assert second.node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN
        # A late listener receives the most recent message.
        assert await anext(one.words.all()) == second


async def test_a_dead_manager_is_skipped(swarm: DispatcherSwarm) -> None:
    async with member(swarm, "127.0.0.1:1", swarm.address, "127.0.0.1:2") as one:
        await one.taken.until(lambda: one.taken.completes > 0)


async def test_a_worker_that_knows_only_a_dead_manager_falls_back_to_its_join_address(swarm: DispatcherSwarm) -> None:
    await swarm.node("w1")
    by_name = swarm.address.replace("127.0.0.1", "localhost")
    one = Member(Identity(swarm._directory / "w1"), "127.0.0.1:1", last_resort=[by_name])
    try:
        await one.taken.until(lambda: one.taken.completes > 0)
    finally:
        await one.close()


async def test_a_new_leader_gets_a_session_and_the_pending_reports(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1"))
    async with member(swarm) as one:
        await one.taken.until(lambda: one.taken.completes == 1)
        await swarm.lose()
        one.reporter.put("t1", TaskStatus(state=RUNNING))
        await swarm.lead()
        await one.taken.until(lambda: one.taken.completes == 2)
        await swarm.until(lambda: _state(swarm, "t1") == RUNNING)
        assert ("task", "t1") in one.taken.keys


async def test_a_session_is_resumed_after_a_broken_connection(swarm: DispatcherSwarm) -> None:
    async with member(swarm) as one:
        await one.taken.until(lambda: one.taken.completes == 1)
        before = one.words.last
        assert before is not None
        await one.close()
        await swarm.until(lambda: swarm.state("w1") == DISCONNECTED)
        one.running = asyncio.create_task(one.membership.run())
        await one.taken.until(lambda: one.taken.completes == 2)
        assert one.words.last is not None
        assert one.words.last.session_id == before.session_id


async def test_an_expired_session_is_replaced(swarm: DispatcherSwarm) -> None:
    async with member(swarm) as one:
        await one.taken.until(lambda: one.taken.completes == 1)
        agent = swarm.agent("w1")
        for sessions in (2, 3):
            before = one.words.last
            assert before is not None
            # End the session on the manager's side.
            agent.sessions.append(before)
            await agent.end_session()
            await one.taken.until(lambda sessions=sessions: one.taken.completes == sessions)
            assert one.words.last is not None
            assert one.words.last.session_id != before.session_id


async def test_a_removed_node_drops_all_its_assignments(swarm: DispatcherSwarm) -> None:
    await swarm.create(task("t1", "w1"))
    async with member(swarm) as one:
        await one.taken.until(lambda: ("task", "t1") in one.taken.keys)
        await swarm.remove("w1", "nodes")
        await one.taken.until(lambda: one.taken.messages[-1] == (True, []))


async def test_an_exception_in_one_component_does_not_affect_the_others(swarm: DispatcherSwarm) -> None:
    await swarm.node("w1")

    class Broken:
        def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
            raise KeyError("x")

    async def companion(channel: grpc.aio.Channel, retired: asyncio.Event) -> None:
        companions.append(channel)
        if len(companions) == 1:
            raise KeyError("y")
        await asyncio.Event().wait()

    companions: list[grpc.aio.Channel] = []
    one = Member(Identity(swarm._directory / "w1"), swarm.address, before=[Broken()], companions=[companion])
    try:
        await one.taken.until(lambda: one.taken.completes > 0)
        await swarm.create(task("t1", "w1"))
        await one.taken.until(lambda: ("task", "t1") in one.taken.keys)
        assert len(companions) == 2
    finally:
        await one.close()


async def test_leave_marks_the_node_down_and_stops_the_membership(swarm: DispatcherSwarm) -> None:
    async with member(swarm) as one:
        await one.taken.until(lambda: one.taken.completes == 1)
        await one.membership.leave()
        async with asyncio.timeout(TIMEOUT):
            await one.running
        await swarm.until(lambda: swarm.state("w1") == DOWN)
        assert not one.membership.connected


async def test_an_announced_restart_is_not_undone_by_a_new_session(swarm: DispatcherSwarm) -> None:
    async with member(swarm) as one:
        await one.taken.until(lambda: one.taken.completes == 1)
        await one.membership.announce_restart()
        async with asyncio.timeout(TIMEOUT):
            await one.running
        assert is_restarting(swarm.store.nodes.get("w1"))


async def test_an_unresponsive_manager_does_not_delay_connecting_to_another(swarm: DispatcherSwarm) -> None:
    await swarm.node("w1")
    identity, given_up = Identity(swarm._directory / "w1"), []
    with socket.create_server(("127.0.0.1", 0)) as mute:
        addresses = [f"127.0.0.1:{mute.getsockname()[1]}", swarm.address]
        dialer = Dialer(lambda address: Link(identity, address, lambda channel: None), given_up.append)
        link = await dialer.first_connected(addresses, TIMEOUT)
        await dialer.close()
        await link.close()
    assert (link.address, given_up) == (swarm.address, [])


async def test_leave_finishes_when_no_manager_is_reachable(swarm: DispatcherSwarm) -> None:
    async with member(swarm, "127.0.0.1:1") as one:
        await one.membership.leave()
        async with asyncio.timeout(TIMEOUT):
            await one.running


def _state(swarm: DispatcherSwarm, task_id: str) -> TaskState.ValueType:
    stored = swarm.store.tasks.get(task_id)
    assert stored is not None
    return stored.status.state


class FakeManager(DispatcherServicer):
    """Answers the heartbeats on the report stream with `Heartbeat`, and acknowledges all other reports."""

    async def Reports(self, reports: AsyncIterator[WorkerReport], context: Any) -> AsyncIterator[ReportAnswer]:
        async for report in reports:
            heartbeat = await self.Heartbeat(report.heartbeat, context) if report.HasField("heartbeat") else None
            yield ReportAnswer(number=report.number, heartbeat=heartbeat)


class Forgetful(FakeManager):
    """A manager that skips a message in the first assignments stream. The second stream has no gap."""

    def __init__(self) -> None:
        self.streams = 0

    async def Session(self, request: SessionRequest, context: Any) -> AsyncIterator[SessionMessage]:
        yield SessionMessage(session_id="s", managers=[Peer(address="127.0.0.1:3")])
        await asyncio.Event().wait()

    async def Heartbeat(self, request: HeartbeatRequest, context: Any) -> HeartbeatResponse:
        response = HeartbeatResponse()
        response.period.FromSeconds(1)
        return response

    async def Assignments(self, request: AssignmentsRequest, context: Any) -> AsyncIterator[AssignmentsMessage]:
        self.streams += 1
        yield AssignmentsMessage(type=AssignmentsMessage.TYPE_COMPLETE, applies_to=0, results_in=1)
        if self.streams == 1:
            yield AssignmentsMessage(type=AssignmentsMessage.TYPE_INCREMENTAL, applies_to=2, results_in=3)
        await asyncio.Event().wait()


class Slow(FakeManager):
    """A manager that never answers the first session's heartbeats."""

    def __init__(self) -> None:
        self.resumed: list[str] = []

    async def Session(self, request: SessionRequest, context: Any) -> AsyncIterator[SessionMessage]:
        self.resumed.append(request.session_id)
        yield SessionMessage(session_id="s")
        await asyncio.Event().wait()

    async def Heartbeat(self, request: HeartbeatRequest, context: Any) -> HeartbeatResponse:
        if len(self.resumed) == 1:
            await asyncio.Event().wait()
        response = HeartbeatResponse()
        response.period.FromSeconds(1)
        return response

    async def Assignments(self, request: AssignmentsRequest, context: Any) -> AsyncIterator[AssignmentsMessage]:
        yield AssignmentsMessage(type=AssignmentsMessage.TYPE_COMPLETE, applies_to=0, results_in=1)
        await asyncio.Event().wait()


class Overloaded(Slow):
    """A leader that answers heartbeats after 1.1 s."""

    def __init__(self) -> None:
        super().__init__()
        self.answered = asyncio.Event()

    async def Session(self, request: SessionRequest, context: Any) -> AsyncIterator[SessionMessage]:
        self.resumed.append(request.session_id)
        self.heartbeats = 0
        yield SessionMessage(session_id=f"s{len(self.resumed)}", leader_id="m")
        await asyncio.Event().wait()

    async def Heartbeat(self, request: HeartbeatRequest, context: Any) -> HeartbeatResponse:
        # A repeated heartbeat has no usage.
        self.heartbeats += request.HasField("usage")
        if self.heartbeats > 1:
            self.answered.set()
        await asyncio.sleep(1.1)
        return HeartbeatResponse()


@asynccontextmanager
async def facing(manager: DispatcherServicer, directory: Path) -> AsyncIterator[Member]:
    """Yield a member whose only manager is `manager`."""
    root, key = create_root()
    signer, trust = Signer(root, key), Trust(root)
    for name, role in (("m", NodeRole.NODE_ROLE_MANAGER), ("w", NodeRole.NODE_ROLE_WORKER)):
        csr, own = create_request()
        Identity.store(directory / name, signer.sign(csr, name, role, "c"), own, root)
    address = free_address()
    server = node_server(Identity(directory / "m"), lambda: trust, address)
    add_DispatcherServicer_to_server(manager, server)
    await server.start()
    one = Member(Identity(directory / "w"), address)
    try:
        yield one
    finally:
        await one.close()
        await server.stop(0)


async def test_after_a_gap_the_worker_requests_the_complete_set_in_the_same_session(tmp_path: Path) -> None:
    manager = Forgetful()  # type: ignore[abstract]
    async with facing(manager, tmp_path) as one:
        await one.taken.until(lambda: one.taken.completes == 2)
        assert manager.streams == 2
        assert one.membership.connected


async def test_a_worker_keeps_its_session_with_an_overloaded_leader(tmp_path: Path) -> None:
    manager = Overloaded()  # type: ignore[abstract]
    async with facing(manager, tmp_path), asyncio.timeout(TIMEOUT):
        await manager.answered.wait()
        assert manager.resumed == [""]


@pytest.mark.parametrize("has_another", [True, False])
async def test_a_worker_leaves_a_dead_connection_for_one_that_answers(tmp_path: Path, monkeypatch, has_another) -> None:
    monkeypatch.setattr("flota.worker.agent.session.REPORT_TIMEOUT", 10 * TIMEOUT)
    async with DispatcherSwarm(tmp_path, period=1).serving() as swarm:
        wire = Wire(swarm.address)
        async with wire.up() as address, member(swarm, address) as one:
            await one.taken.until(lambda: one.taken.completes == 1)
            one.membership._managers.update([Peer(address=swarm.address if has_another else address)])
            wire.cut()
            await one.taken.until(lambda: one.taken.completes == 2)
            assert "a new one to" in one.membership._error
