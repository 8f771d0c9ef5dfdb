"""The time that the daemon gives a child to stop."""

import os
import signal

import pytest

from flota.node import process
from flota.node.prefork import Forked


@pytest.mark.slow
@pytest.mark.parametrize(("message", "status"), [("stopping", 0), ("", -signal.SIGKILL)])
async def test_only_a_child_that_has_asked_for_more_time_may_stop_slowly(message, status, monkeypatch):
    monkeypatch.setattr(process, "_TIMEOUT", 0.01)
    script = f"trap '' TERM; read line; echo {message}; echo ready; read line; exec sleep 3"
    child = await process.ChildProcess.start("worker", ["/bin/sh", "-c", script])
    await child.configure(b"")
    await child.end()
    assert await child.wait() == status


async def test_a_forked_child_reports_its_exit_status():
    pid = os.posix_spawn("/bin/sh", ["sh", "-c", "exit 3"], {})  # noqa: ASYNC221 - only this test uses the loop
    assert await Forked(pid, None, None).wait() == 3
