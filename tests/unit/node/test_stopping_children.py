"""The time that the daemon gives a child to stop."""

import signal

import pytest

from flota.node import process


@pytest.mark.slow
@pytest.mark.parametrize(("message", "status"), [("stopping", 0), ("", -signal.SIGKILL)])
async def test_only_a_child_that_has_asked_for_more_time_may_stop_slowly(message, status, monkeypatch):
    monkeypatch.setattr(process, "_TIMEOUT", 0.01)
    script = f"trap '' TERM; read line; echo {message}; echo ready; read line; exec sleep 3"
    child = await process.ChildProcess.start("worker", ["/bin/sh", "-c", script])
    await child.configure(b"")
    await child.end()
    assert await child.wait() == status
