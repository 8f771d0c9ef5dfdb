"""A worker tells a pause of its machine from a time without an answer."""

import asyncio
import time

from flota.worker.agent import contact
from tests.simulation.virtual_time import run


def test_a_worker_without_an_answer_counts_the_time():
    async def story():
        measured = contact.Contact()
        measured.answered()
        await asyncio.sleep(5.2)
        assert measured.awake == 5
        measured.close()

    run(story())


async def test_a_pause_is_not_counted(monkeypatch):
    monkeypatch.setattr(contact, "_TICK", 0.01)
    measured = contact.Contact()
    measured.answered()
    time.sleep(0.2)  # noqa: ASYNC251 - the pause
    await asyncio.sleep(0.001)
    measured.close()
    assert 0 < measured.awake < 0.1
    measured.waited(10)
    assert measured.timeout(1) < 2
