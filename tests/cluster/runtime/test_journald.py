"""The log driver journald, with a real systemd-journald. Needs root and systemd."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from flota.worker.runtime.container import Exit, Log
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.runtime import Runtime
from tests.cluster.runtime.world import RuntimeHost
from tests.cluster.waiting import wait_until
from tests.cluster.worker.machine import eventually
from tests.needs import require

_JOURNALD = Path("/lib/systemd/systemd-journald")


@pytest.fixture
def journal() -> Iterator[Path]:
    """The socket of a journald that runs only for this test, in a private /run."""
    require("journald")
    mounts.mount("tmpfs", Path("/run"), "tmpfs")
    socket = Path("/run/systemd/journal/socket")
    process = None
    try:
        for directory in (socket.parent, Path("/run/log/journal")):
            directory.mkdir(parents=True)
        process = subprocess.Popen([_JOURNALD], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wait_until(socket.exists, "journald listens")
        yield socket
    finally:
        if process is not None:
            process.terminate()
            process.wait()
        mounts.unmount(Path("/run"))


def entries(container_id: str) -> list[dict[str, Any]]:
    """Return a container's journal entries."""
    command = ["journalctl", "--no-pager", "--output=json", f"CONTAINER_ID_FULL={container_id}"]
    lines = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
    return [json.loads(line) for line in lines]


async def test_output_goes_to_both_the_journal_and_the_log_file(
    journal: Path, world: RuntimeHost, runtime: Runtime
) -> None:
    container = world.container("echo hello; echo oh >&2", log=Log(journal=True))
    container.task.service_id, container.task.slot = "svc", 3
    container.task.service_annotations.name = "web"
    await runtime.create(container)
    await runtime.launch(container.id)
    assert await runtime.wait(container.id) == Exit(0)
    found = await eventually(lambda: len(each := entries(container.id)) == 2 and each)
    assert found
    assert {(one["MESSAGE"].strip(), one["PRIORITY"]) for one in found} == {("hello", "6"), ("oh", "3")}
    assert {(one["CONTAINER_TAG"], one["CONTAINER_NAME"]) for one in found} == {(container.id, f"web.3.{container.id}")}
    assert sorted(world.output(container)) == ["hello", "oh"]
