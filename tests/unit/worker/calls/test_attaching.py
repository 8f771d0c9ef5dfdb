"""An attached client is disconnected when its one-off task fails."""

import asyncio
import socket

import pytest

from flota.base.pipe import Pipe
from flota.rpc.errors import FailedPrecondition
from flota.v1.tasks_pb2 import AttachStart
from flota.worker.calls.attaching import attach
from flota.worker.tasks import teardown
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
