"""How long `docker kill` waits for the container's record."""

import asyncio
import signal
from unittest.mock import AsyncMock, Mock

import pytest

from flota.worker.standalone.container import KILL_LIMIT, StandaloneContainer
from tests.unit.worker.node import virtual


@pytest.mark.parametrize(
    ("number", "write_seconds", "returns_at"),
    [(signal.SIGTERM, 1, 1), (signal.SIGTERM, 3600, KILL_LIMIT), (signal.SIGHUP, 3600, 0)],
    ids=["slow disk", "frozen disk", "no stop"],
)
@virtual
async def test_a_signal_is_sent_at_once_and_only_a_stop_waits_for_the_disk(number, write_seconds, returns_at):
    now, sent_at = asyncio.get_running_loop().time, []
    container = Mock(until_saved=lambda: asyncio.sleep(write_seconds))
    container._parts.containers.signal = AsyncMock(side_effect=lambda *_: sent_at.append(now()))
    await StandaloneContainer.kill(container, number)
    assert (sent_at, now()) == ([0], returns_at)
