"""Calls to a node and its log streams survive a certificate renewal and a session change."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from flota.manager.ca.certificates import Signer, create_request, create_root
from flota.rpc.auth.callers import Trust
from flota.rpc.auth.identity import Identity
from flota.rpc.channels import node_channel
from flota.rpc.errors import FailedPrecondition
from flota.specs.messages.error_reasons import Reason
from flota.v1.logs_pb2 import SubscribeLogsRequest
from flota.v1.logs_pb2_grpc import LogsStub
from flota.v1.objects_pb2 import NodeDescription, Service
from flota.v1.tasks_pb2 import ExecRequest, ExecResponse
from flota.worker.agent.description import Description
from flota.worker.agent.managers import Managers
from flota.worker.agent.membership import Membership, SessionMessages
from flota.worker.agent.reporter import Reporter
from flota.worker.calls.reverse_calls import ReverseCalls
from flota.worker.logs import LogPublisher, TaskLog
from flota.worker.logs.archive import Archive
from tests.unit.manager.dispatcher.swarm import MANAGER, READY, RUNNING, TIMEOUT, WORKER, DispatcherSwarm, task
from tests.unit.worker.logs.conmon import Conmon


class Echo:
    """A Tasks service whose Exec echoes stdin to stdout, and fails for the word "full"."""

    async def Exec(self, requests: AsyncIterator[ExecRequest], context: Any) -> AsyncIterator[ExecResponse]:
        async for request in requests:
            if request.stdin == b"full":
                raise FailedPrecondition("garbled", reason=Reason.NO_ROOM)
            yield ExecResponse(stdout=request.stdin)


class Call:
    """A command that runs on the node."""

    def __init__(self, swarm: DispatcherSwarm) -> None:
        self._asked: asyncio.Queue[bytes] = asyncio.Queue()
        self._answers = swarm.node_calls.call("w1", "/flota.v1.Tasks/Exec", self._requests())

    async def _requests(self) -> AsyncIterator[bytes]:
        while said := await self._asked.get():
            yield ExecRequest(stdin=said).SerializeToString()

    async def says(self, words: bytes) -> bytes:
        """Send `words` and return the response."""
        self._asked.put_nowait(words)
        async with asyncio.timeout(TIMEOUT):
            return ExecResponse.FromString(await anext(self._answers)).stdout

    async def ends(self) -> None:
        self._asked.put_nowait(b"")
        async with asyncio.timeout(TIMEOUT):
            assert [answer async for answer in self._answers] == []


class Node:
    """The worker w1. Its hostname is a hash of its certificate, so tests can see which one it uses."""

    def __init__(self, swarm: DispatcherSwarm, directory: Path) -> None:
        self.identity = swarm.identity("w1")
        self.conmon = Conmon(directory / "t1" / "log")
        archive = Archive(self.conmon.path.parent / "archive")
        self.logs = LogPublisher(lambda: [TaskLog("t1", "web", self.conmon.path, ended=False)], archive)
        self.answering = ReverseCalls({"flota.v1.Tasks": Echo()})
        self.words = SessionMessages()
        self.membership = Membership(
            self.identity, Managers([swarm.address], Random(2)),
            Description(lambda: NodeDescription(hostname=str(hash(self.identity.certificate_pem)))),
            [], Reporter(), self.words, (), (self.logs.run, self.answering.run),
        )  # fmt: skip

    @property
    def described(self) -> str:
        return str(hash(self.identity.certificate_pem))


@pytest.fixture
async def swarm(tmp_path: Path) -> AsyncIterator[DispatcherSwarm]:
    # Heartbeats are rare, so that a refused heartbeat cannot cause the reconnections that the tests observe.
    async with DispatcherSwarm(tmp_path, period=30.0).serving() as swarm:
        yield swarm


async def until_described(swarm: DispatcherSwarm, node: Node, former: str = "") -> None:
    """Wait until the stored description shows the node's current certificate, which must differ from `former`."""

    def is_so() -> bool:
        stored = swarm.store.nodes.get("w1")
        return stored is not None and stored.description.hostname == node.described != former

    await swarm.until(is_so)


@asynccontextmanager
async def member(swarm: DispatcherSwarm, directory: Path) -> AsyncIterator[Node]:
    """Yield w1 with an open session and a task of the service web."""
    await swarm.node("w1")
    web = Service(id="web")
    web.spec.annotations.name = "web"
    await swarm.create(web, task("t1", "w1", state=RUNNING))
    node = Node(swarm, directory)
    await node.logs.start()
    running = asyncio.create_task(node.membership.run())
    try:
        await until_described(swarm, node)
        yield node
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running
        await node.logs.stop()


async def test_a_commands_data_does_not_share_the_connection_of_heartbeats(
    swarm: DispatcherSwarm, tmp_path: Path
) -> None:
    def connections() -> int:
        port, established = f":{int(swarm.address.rpartition(':')[2]):04X}", "01"
        rows = (line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines())
        return sum(row[2].endswith(port) and row[3] == established for row in rows)

    async with member(swarm, tmp_path):
        before, call = connections(), Call(swarm)
        assert await call.says(b"dump") == b"dump"
        assert connections() == before + 1
        await call.ends()


async def test_the_error_of_a_call_reaches_the_leader_with_its_code(swarm: DispatcherSwarm, tmp_path: Path) -> None:
    async with member(swarm, tmp_path):
        with pytest.raises(FailedPrecondition, match="garbled") as failure:
            await Call(swarm).says(b"full")
    assert failure.value.reason is Reason.NO_ROOM


async def test_a_call_survives_the_end_of_a_session_on_a_healthy_connection(
    swarm: DispatcherSwarm, tmp_path: Path
) -> None:
    async with member(swarm, tmp_path) as node:
        call = Call(swarm)
        assert await call.says(b"before") == b"before"
        words = node.words.all()
        agent = swarm.agent("w1")
        async with asyncio.timeout(TIMEOUT):
            former = await anext(words)
            agent.sessions.append(former)
            await agent.end_session()
            while (await anext(words)).session_id == former.session_id:
                pass
        assert await call.says(b"after") == b"after"
        another = Call(swarm)
        assert await another.says(b"another") == b"another"
        await another.ends()
        await call.ends()
        async with asyncio.timeout(TIMEOUT):
            await asyncio.gather(*node.membership._retired)


async def test_calls_and_log_streams_survive_a_certificate_renewal(swarm: DispatcherSwarm, tmp_path: Path) -> None:
    person = node_channel(swarm.identity("m9", MANAGER), swarm.address)
    async with person, member(swarm, tmp_path) as node:
        call = Call(swarm)
        assert await call.says(b"before") == b"before"
        request = SubscribeLogsRequest()
        request.selector.service_ids.append("web")
        request.options.follow = True
        lines, warnings = aiter(LogsStub(person).SubscribeLogs(request)), []

        async def line() -> str:
            async with asyncio.timeout(TIMEOUT):
                while True:
                    message = await anext(lines)
                    warnings.extend(message.warnings)
                    if message.messages:
                        return "".join(one.data.decode().rstrip() for one in message.messages)

        node.conmon.write("before")
        assert await line() == "before"
        with swarm.store.watch("node") as changes:
            former = node.described
            root = renew(swarm)
            await until_described(swarm, node, former)
            # From now on, the node's previous certificate is refused.
            swarm._trust = Trust(root)
            states = [event.object.status.state for event in changes.drain()]
        assert await call.says(b"after") == b"after"
        node.conmon.write("after")
        assert await line() == "after"
        # New calls work too.
        another = Call(swarm)
        assert await another.says(b"another") == b"another"
        await another.ends()
        await call.ends()
        assert (set(states), warnings) == ({READY}, [])
        async with asyncio.timeout(TIMEOUT):
            # The previous connection must close.
            await asyncio.gather(*node.membership._retired)


def renew(swarm: DispatcherSwarm) -> bytes:
    """Trust an additional root, and issue w1 a certificate under it. Return that root."""
    certificate, key = create_root("next")
    swarm._trust = Trust(swarm.root_pem + certificate)
    csr, own = create_request()
    chain = Signer(certificate, key).sign(csr, "w1", WORKER, "c1")
    Identity.store(swarm._directory / "w1", chain, own, swarm.root_pem)
    return certificate
