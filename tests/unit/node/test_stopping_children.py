"""The time that the daemon gives a child to stop."""

import signal

import pytest

from flota.node import process


@pytest.mark.slow
@pytest.mark.parametrize(("stop", "status"), [("sleep 0.2", 0), ("exec sleep 30", -signal.SIGKILL)])
async def test_a_child_that_started_slowly_may_stop_slowly_but_not_hang(stop, status, monkeypatch):
    monkeypatch.setattr(process, "_TIMEOUT", 0.01)
    script = f"trap '' TERM; read line; sleep 1; echo ready; read line; {stop}"
    child = await process.ChildProcess.start("worker", ["/bin/sh", "-c", script])
    await child.configure(b"")
    await child.end()
    assert await child.wait() == status
