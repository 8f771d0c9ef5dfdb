"""An attached client is disconnected when its one-off task fails."""

import asyncio
import socket

import pytest

from flota.base.pipe import Pipe
from flota.rpc.errors import FailedPrecondition
from flota.v1.tasks_pb2 import AttachStart
from flota.worker.calls import attaching
from flota.worker.calls.attaching import attach
from flota.worker.tasks import teardown
from flota.worker.tasks.clients import Clients
from tests.unit.worker.node import Life, Node, task


async def test_the_client_of_a_task_that_survives_sigkill_is_released(tmp_path, monkeypatch):
    monkeypatch.setattr(teardown, "KILL_TIMEOUT", 0.01)
    monkeypatch.chdir(tmp_path)
    node, one = Node(delays={"kill": 500.0}), task()
    node.attach_socket, node.until_dead = lambda _: tmp_path / "attach", node.wait
    one.one_off.attached = True
    life = Life(node, one)
    life.controller.clients.arrived.set()
    await life.until("RUNNING")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as monitor:
        monitor.bind("attach")
        monitor.listen()
        answers = attach(node, one, "n1", AttachStart(), aiter(Pipe()), life.controller.clients)
        await anext(answers)
        await life.controller.kill()
        with pytest.raises(FailedPrecondition, match=teardown.STUCK):
            await asyncio.wait_for(anext(answers), 10)
    node.end(one.id, 137)
    await life.gone()


@pytest.mark.parametrize(("limit", "rest"), [(1000, b"bc"), (0, b"c")])
async def test_a_client_resumes_after_the_program_has_ended(tmp_path, monkeypatch, limit, rest):
    monkeypatch.setattr(attaching, "REPLAY_LIMIT", limit)
    monkeypatch.setattr(attaching, "_connect_accepted", lambda path, pid: ours)
    ours, monitor = socket.socketpair(type=socket.SOCK_SEQPACKET)
    ours.setblocking(False)
    node, one, held = Node(), task(), attaching.HeldConnections()
    node.attach_socket, node.until_dead, node.monitor_pid = lambda _: tmp_path, node.wait, lambda _: 0
    life, clients = Life(node, one), Clients(lambda: None)
    await life.until("RUNNING")
    one.one_off.attached = True

    def attach_at(position):
        return attach(node, one, "n1", AttachStart(resume_at=position), aiter(Pipe()), clients, held)

    with monitor:
        for data in b"\2a", b"\2b", b"\2c":
            monitor.send(data)
        broken = attach_at(0)
        assert [(await anext(broken)).stdout for _ in range(4)] == [b"", b"a", b"b", b"c"]
        await broken.aclose()
        monitor.send(b"\2!")
    node.end(one.id, 7)
    first, *output, last = [answer async for answer in attach_at(1)]
    assert (b"".join(answer.stdout for answer in output), last.exit.code) == (rest + b"!", 7)
    assert first.started.from_start == bool(limit)
    await held.close()
    assert ours.fileno() == -1
    await life.gone()


async def test_an_attach_before_the_start_needs_the_monitor_to_accept_it(tmp_path, monkeypatch):
    monkeypatch.setattr(attaching, "_ACCEPT_TIMEOUT", 0.01)
    monkeypatch.setattr(attaching, "_sockets_of", lambda pid: set())
    monkeypatch.chdir(tmp_path)
    node, container = Node(), task()
    node.attach_socket, node.until_dead, node.monitor_pid = lambda _: tmp_path / "attach", node.wait, lambda _: 0
    life = Life(node, container)
    await life.until("RUNNING")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as monitor:
        monitor.bind("attach")
        monitor.listen()
        with pytest.raises(FailedPrecondition, match="its monitor did not answer"):
            await anext(attach(node, container, "n1", AttachStart(), aiter(Pipe()), before_start=True))
    node.end(container.id, 0)
    await life.gone()
