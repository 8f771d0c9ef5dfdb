"""An in-process Node in a real daemon's cluster, so that tests can shorten timers and move the clock."""

import asyncio
import datetime
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import grpc.aio
import pytest
from cryptography import x509

from flota.manager.ca.join import renew_certificate
from flota.node import certificate, cluster_sync, join
from flota.node import record as records
from flota.node.cluster_sync import ClusterSync, after_refusal
from flota.node.node import Node, Programs
from flota.node.options import DaemonOptions
from flota.node.paths import NodePaths
from flota.node.serving import state_of
from flota.rpc.channels import node_channel
from flota.rpc.errors import DeadlineExceeded, FailedPrecondition
from flota.v1.control_pb2 import ListNodesRequest
from flota.v1.control_pb2_grpc import ControlStub
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.local_pb2 import (
    AgentStatusRequest,
    AgentStatusResponse,
    InfoResponse,
    InitRequest,
    JoinRequest,
    RemoveImageRequest,
)
from flota.v1.local_pb2_grpc import AgentStub
from flota.v1.process_pb2 import NodeRecord
from tests.addresses import free_address
from tests.cluster.daemon.daemons import ROOT, Daemon, eventually, refusal

FAKE_WORKER = [sys.executable, "-m", "tests.cluster.daemon.worker"]
MUTE = [sys.executable, "-S", str(Path(__file__).with_name("child_program.py"))]


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    node = make_node(tmp_path, FAKE_WORKER)
    await node.start()
    following = asyncio.create_task(ClusterSync(node).run())
    yield node
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)
    await node.stop()


def make_node(directory: Path, worker: list[str]) -> Node:
    options = DaemonOptions(directory / "state", directory / "run", manager_metrics="", worker_metrics="")
    paths = NodePaths(options.state_directory, options.run_directory)
    for path in (paths.state, paths.run):
        path.mkdir()
    return Node(options, paths, Programs(worker=worker))


def joining(begun: object, token: str, address: str) -> JoinRequest:
    return JoinRequest(token=token, addresses=[address], listen_address=free_address())


async def test_a_certificate_is_renewed_when_due(one: Daemon, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    begun = await one.init(data_path_port=7789)
    due: list[x509.Certificate] = []

    def soon(certificate: x509.Certificate, random: Random) -> datetime.datetime:
        due.append(certificate)
        return datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=0 if len(due) <= 2 else 30)

    monkeypatch.setattr(cluster_sync, "renewal_time", soon)
    await join.join(node, joining(begun, begun.tokens.manager, begun.address))
    identity = node.identity
    assert identity is not None

    async def renewed() -> bool:
        return len({certificate.serial_number for certificate in due}) == 3

    # ClusterSync checks the renewal time on every session message, and each renewal causes such a message.
    await eventually(renewed)
    assert identity.certificate.serial_number == due[-1].serial_number
    assert identity.is_manager
    assert node.record is not None
    assert node.record.data_path_port == 7789
    # The new certificate grants the same access as the old one, without any restart.
    async with node_channel(identity, begun.address) as channel:
        nodes = (await ControlStub(channel).ListNodes(ListNodesRequest(), timeout=10)).nodes
    assert {one.id for one in nodes} == {begun.node_id, identity.node_id}
    shown = next(one.certificate.certificate_chain for one in nodes if one.id == identity.node_id)
    assert shown == identity.certificate_pem


async def test_a_node_that_has_missed_a_certificate_asks_for_another(one: Daemon, node: Node) -> None:
    begun = await one.init()
    await join.join(node, joining(begun, begun.tokens.worker, begun.address))
    identity = node.identity
    first = identity.certificate_pem
    missed = await renew_certificate(identity, [begun.address])

    async def renewed() -> bool:
        return identity.certificate_pem not in (first, missed.certificate_pem)

    await eventually(renewed)


async def test_a_join_without_a_session_times_out_and_leaves_no_state(
    one: Daemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun = await one.init()
    monkeypatch.setattr(join, "_LIMIT", 2.0)
    (tmp_path / "mute").mkdir()
    node = make_node(tmp_path / "mute", [*MUTE, str(tmp_path)])
    await node.start()
    try:
        for token in (begun.tokens.worker, begun.tokens.manager):
            with pytest.raises(
                DeadlineExceeded,
                # Usually the worker's session is missing. On a busy machine, an earlier step may time out.
                match=r"^cannot join: this node did not become part of the swarm within [\d.]+ s: its? ",
            ):
                await join.join(node, joining(begun, token, begun.address))
            assert node.record is None
            assert node.identity is None
            assert {path.name for path in node.paths.state.iterdir()} == set()
            # No node or Raft member remains, so the first manager still has a quorum.
            assert (await one.nodes()).keys() == {begun.node_id}
            assert (await one.tokens()) == begun.tokens
    finally:
        await node.stop()


async def test_a_join_that_ends_while_its_voter_starts_keeps_the_quorum(
    one: Daemon, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun = await one.init()
    open_channel = node.manager._open_channel

    async def cancel_before_ready() -> None:
        attempt.cancel()
        await asyncio.Future()

    monkeypatch.setattr(node.manager, "_open_channel", cancel_before_ready)
    attempt = asyncio.create_task(join.join(node, joining(begun, begun.tokens.manager, begun.address)))
    with pytest.raises(asyncio.CancelledError):
        await attempt
    assert (await one.nodes()).keys() == {begun.node_id}

    async def crash_before_ready() -> None:
        monkeypatch.setattr(node.manager, "_open_channel", open_channel)
        raise OSError("out of memory")

    # Without this voter, the first manager cannot remove it.
    monkeypatch.setattr(node.manager, "_open_channel", crash_before_ready)
    with pytest.raises(FailedPrecondition, match=r"out of memory\. .* the join continues"):
        await join.join(node, joining(begun, begun.tokens.manager, begun.address))
    await asyncio.wait_for(node.until_in_session(), 60)
    assert node.paths.record.exists()
    assert len(await one.nodes()) == 2


async def test_a_concurrent_join_is_refused(one: Daemon, node: Node) -> None:
    begun = await one.init()
    first = asyncio.create_task(join.join(node, joining(begun, begun.tokens.worker, begun.address)))
    await eventually(lambda: is_moving(node))
    with pytest.raises(FailedPrecondition, match="this node is busy: a join is under way"):
        await join.join(node, joining(begun, begun.tokens.worker, begun.address))
    assert (await first).node_id


async def is_moving(node: Node) -> bool:
    return bool(node.operation)


async def test_calls_are_forwarded_to_the_worker_and_its_errors_are_returned(one: Daemon) -> None:
    async with one.channel() as channel:
        agent = AgentStub(channel)
        assert (await agent.Status(AgentStatusRequest(), timeout=10)).runtime == "none"
        refused = await refusal(agent.RemoveImage(RemoveImageRequest(reference="web:1"), timeout=10))
        assert refused == (grpc.StatusCode.NOT_FOUND, "no such image: web:1")
        before = one.child("worker")
        one.kill_child("worker")

        async def answers() -> bool:
            await agent.Status(AgentStatusRequest(), timeout=10)
            return one.child("worker") != before

        await eventually(answers)


async def test_an_expired_certificate_is_distinguished_from_a_wrong_clock(
    one: Daemon, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun = await one.init()
    await join.join(node, joining(begun, begun.tokens.worker, begun.address))
    assert state_of(node, AgentStatusResponse()) == (InfoResponse.STATE_ACTIVE, "")

    def later() -> datetime.datetime:
        return datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=91)

    with monkeypatch.context() as patched:
        patched.setattr(certificate, "now", later)
        state, error = state_of(node, AgentStatusResponse())
        assert state == InfoResponse.STATE_ERROR
        assert error.startswith("this node's certificate was good until ")
        assert "run flota swarm leave, then what flota swarm join-token worker prints on a manager" in error
        # No manager accepts the node, but the node learns the time from one of them.
        assert not await after_refusal(node, [free_address(), begun.address])
        state, error = state_of(node, AgentStatusResponse())
        assert error.startswith("the clock of this machine says ")
        assert f"that of the manager at {begun.address} " in error
    # The error clears when the clock is correct again.
    assert state_of(node, AgentStatusResponse()) == (InfoResponse.STATE_ACTIVE, "")


async def test_a_running_manager_reissues_its_expired_certificate(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    address = free_address()
    await join.init(node, InitRequest(listen_address=address))
    later = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=366)
    # Holding the lock blocks the node's regular renewal.
    async with node.lock:
        with monkeypatch.context() as patched:
            patched.setattr(certificate, "now", lambda: later)
            assert node.expired
            assert await after_refusal(node, [address])
            assert not node.expired


async def test_init_fails_if_the_worker_process_cannot_start(tmp_path: Path) -> None:
    node = make_node(tmp_path, [str(tmp_path / "nothing")])
    await node.start()
    try:
        words = r"^cannot init: the worker process does not run: the worker process cannot be started: No such file"
        with pytest.raises(FailedPrecondition, match=words):
            await join.init(node, InitRequest(listen_address=free_address()))
        assert state_of(node, AgentStatusResponse())[0] == InfoResponse.STATE_INACTIVE
    finally:
        await node.stop()


async def test_a_full_disk_does_not_crash_the_daemon(one: Daemon, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    begun = await one.init()
    await join.join(node, joining(begun, begun.tokens.worker, begun.address))

    def full(path: Path, record: NodeRecord) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(records, "store", full)
    session, record = node.session, node.record
    assert session is not None
    assert record is not None
    news = SessionMessage()
    news.CopyFrom(session)
    news.managers.add(node_id="m9", address="192.0.2.9:2377")
    await ClusterSync(node)._apply(news)
    assert record.managers[-1].node_id == "m9"
