"""Threads for blocking calls: results, errors and cancellation."""

import asyncio
import threading
from functools import partial

import pytest

from flota.base.threads import Threads


@pytest.fixture
def threads():
    made = Threads("test", 2)
    yield made
    made.stop()


async def test_results_and_errors_reach_the_caller(threads):
    assert await threads.call(partial(pow, 2, 5)) == 32
    with pytest.raises(ZeroDivisionError):
        await threads.finish(lambda: 1 // 0)
    with pytest.raises(RuntimeError, match="StopIteration"):
        await threads.call(partial(next, iter(())))
    assert await threads.call(partial(pow, 2, 3)) == 8


async def test_threads_are_created_on_demand_up_to_the_limit(threads):
    names = {await threads.call(lambda: threading.current_thread().name) for _ in range(5)}
    assert names == {"test_0"}
    together = threading.Barrier(2, timeout=10)
    both = [threads.call(together.wait) for _ in range(2)]
    third = threads.call(lambda: threading.current_thread().name)
    await asyncio.gather(*both)
    assert await third in ("test_0", "test_1")


async def test_a_cancelled_caller_of_finish_waits_for_the_call_to_complete(threads):
    begun, go_on, done = threading.Event(), threading.Event(), []

    def work():
        begun.set()
        assert go_on.wait(10)
        done.append(True)

    async def caller():
        await threads.finish(work)

    calling = asyncio.create_task(caller())
    assert await asyncio.to_thread(begun.wait, 10)
    calling.cancel()
    await asyncio.sleep(0)
    assert not calling.done()
    go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await calling
    assert done == [True]


async def test_cancelling_call_returns_at_once_and_drops_queued_work():
    threads = Threads("test")
    begun, go_on, done = threading.Event(), threading.Event(), []

    def work():
        begun.set()
        assert go_on.wait(10)
        done.append("first")

    first, second = threads.call(work), threads.call(partial(done.append, "second"))
    assert await asyncio.to_thread(begun.wait, 10)
    first.cancel()
    second.cancel()
    with pytest.raises(asyncio.CancelledError):
        await first
    assert done == []
    go_on.set()
    await threads.call(partial(done.append, "third"))
    assert done == ["first", "third"]
    threads.stop()


async def test_a_thread_initializer_error_reaches_every_caller():
    threads = Threads("test", begin=lambda: 1 // 0)
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            await threads.call(list)
    threads.stop()


async def test_stop_waits_for_running_calls_and_cancels_queued_ones():
    threads = Threads("test")
    begun, go_on, done = threading.Event(), threading.Event(), []

    def work():
        begun.set()
        assert go_on.wait(10)
        done.append("first")

    threads.call(work)
    second = threads.finish(partial(done.append, "second"))
    assert await asyncio.to_thread(begun.wait, 10)
    asyncio.get_running_loop().call_soon(go_on.set)
    await asyncio.sleep(0)
    threads.stop()
    assert done == ["first"]
    assert second.cancelled()
    assert not [thread for thread in threading.enumerate() if thread.name == "test_0"]


async def test_a_result_is_not_delayed_by_a_later_blocking_call():
    threads = Threads("test")
    for _ in range(2):
        queued, go_on = threading.Event(), threading.Event()
        first, second = threads.call(partial(queued.wait, 10)), threads.call(partial(go_on.wait, 10))
        queued.set()
        assert await first
        go_on.set()
        assert await second
    threads.stop()


async def test_results_of_queued_calls_are_delivered_in_one_batch(monkeypatch):
    monkeypatch.setattr("flota.base.threads.MAX_BATCH", 3600)
    threads = Threads("test")
    queued, begun, go_on = threading.Event(), threading.Event(), threading.Event()
    calls = [threads.call(work) for work in (partial(queued.wait, 10), begun.set, partial(go_on.wait, 10))]
    queued.set()
    assert await asyncio.to_thread(begun.wait, 10)
    assert not calls[0].done()
    go_on.set()
    assert await asyncio.wait_for(asyncio.gather(*calls), 10) == [True, None, True]
    threads.stop()
