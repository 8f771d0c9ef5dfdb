"""How the worker interprets the messages and the exit of a transfer's helper process."""

import errno
import json
import subprocess
import sys
from contextlib import aclosing, nullcontext
from types import SimpleNamespace

import pytest

from flota.rpc.errors import Unavailable
from flota.v1.volume_transfers_pb2 import ReceiveVolumeMessage, TransferPeer
from flota.worker.volumes.transfer import helper, sessions


@pytest.fixture
def helper_that(tmp_path, monkeypatch):
    """Start a shell script as the helper: it reads an order, prints the messages and exits with the status."""

    def start(status, *messages):
        lines = "".join(f"echo '{json.dumps(message)}'\n" for message in messages)
        (script := tmp_path / "helper").write_text(f"#!/bin/sh\nread order\n{lines}exit {status}\n")
        script.chmod(0o700)
        monkeypatch.setattr(sessions, "sys", SimpleNamespace(executable=str(script)))
        return aclosing(sessions.Helper("unused"))

    return start


@pytest.mark.parametrize(
    ("status", "last", "error"),
    [
        (0, {"done": True}, ""),
        (0, {"seen_files": 2}, "has ended"),
        (9, {"seen_files": 2}, "status 9"),
        (0, {"error": "full"}, "full"),
    ],
)
async def test_a_pass_succeeds_only_if_the_helper_says_so(helper_that, status, last, error):
    async with helper_that(status, {"seen_files": 1}, last) as child:
        with pytest.raises(Unavailable, match=error) if error else nullcontext():
            assert [progress.done async for progress in sessions.Sender(child).send_pass(1, 5, settle=False)] == [
                False,
                True,
            ]


async def test_a_receiver_reports_its_port_and_then_each_state(helper_that):
    async with helper_that(0, {"port": 7}, {"epoch": 1, "serial": 5}) as child:
        await child.send({})
        messages = [message async for message in sessions.Receiver(child, TransferPeer(node_id="b")).messages()]
    assert messages == [ReceiveVolumeMessage(peer={"node_id": "b", "port": 7}), ReceiveVolumeMessage(epoch=1, serial=5)]


def test_each_failure_has_a_text():
    errors = EOFError(), OSError(errno.ENOSPC, "full"), ValueError("bad"), TimeoutError()
    assert list(map(helper.words, errors)) == ["the other node closed the connection", "full", "bad", "TimeoutError"]


@pytest.mark.parametrize(("module", "is_imported"), [("sender", False), ("receiver", True)])
def test_a_sender_starts_without_what_only_the_receiver_imports(module, is_imported):
    """Each transfer waits for its helpers to start."""
    code = f"import sys, flota.worker.volumes.transfer.{module}; print('flota.worker.volumes.space' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == f"{is_imported}\n"
