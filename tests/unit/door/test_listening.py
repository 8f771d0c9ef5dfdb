"""Whether programs listen where routes lead."""

import asyncio
import socket
from collections.abc import Callable

import pytest

from flota.door import listening
from flota.door.listening import Endpoint, Probes


async def test_a_program_that_comes_late_is_noticed_when_it_is_missed_and_when_it_is_there(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(listening, "REPORT_AFTER", 0.05)
    news = asyncio.Event()

    async def inside(make: Callable[[], socket.socket]) -> socket.socket:
        return make()

    async def heard() -> None:
        await asyncio.wait_for(news.wait(), 30)
        news.clear()

    with socket.socket() as program:
        program.bind(("127.0.0.1", 0))
        late, other = Endpoint("t1", "127.0.0.1", program.getsockname()[1]), Endpoint("t2", "127.0.0.1", 1)
        polls = Probes(inside, news.set)
        polls.watch([late])
        await heard()
        assert (polls.listening, polls.silent) == (set(), {late})
        program.listen()
        await heard()
        assert (polls.listening, polls.silent) == ({late}, set())
        polls.watch([other])
        assert polls.listening == set()
        await heard()
        assert polls.silent == {other}
        polls.close()
        assert polls.silent == set()
