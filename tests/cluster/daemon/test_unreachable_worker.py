"""A worker process that is running but does not respond."""

import json
import os
import signal

import pytest

from tests.cluster.daemon.commands import flota
from tests.cluster.daemon.daemons import Daemon


@pytest.mark.slow
async def test_doctor_reports_an_unresponsive_worker(one: Daemon) -> None:
    async def failures() -> list[str]:
        rows = json.loads((await flota(one, "doctor", "--format", "json")).out)
        return [row["what"].partition(":")[0] for row in rows if row["verdict"] == "failure"]

    assert "the worker process does not answer" not in await failures()
    worker = one.child("worker")
    assert worker
    os.kill(worker, signal.SIGSTOP)
    try:
        assert "the worker process does not answer" in await failures()
    finally:
        os.kill(worker, signal.SIGCONT)
