"""The outbox of an assignments stream: message timing, size limits, and stream end. On virtual time."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest

from flota.manager.clocks.time_slicing import do_at_once
from flota.manager.dispatcher.assignments import Assignments, Urgency
from flota.manager.dispatcher.loop_rate_limit import LoopShare
from flota.manager.dispatcher.outbox import MAX_BYTES, MAX_CHANGES, Outbox, gap
from flota.manager.store import LocalProposer, Store, Transaction
from flota.rpc.errors import Unavailable
from flota.v1.dispatcher_pb2 import AssignmentsMessage
from flota.v1.objects_pb2 import Config
from tests.simulation.virtual_time import run
from tests.unit.manager.dispatcher.swarm import Held, key_of, task


class Worker:
    """Reads an outbox, and sleeps for `pause` seconds after each message."""

    def __init__(self, outbox: Outbox, pause: float = 0.0) -> None:
        self.outbox = outbox
        self.pause = pause
        self.got: list[tuple[float, AssignmentsMessage]] = []
        self.held = Held()
        self.reader = asyncio.create_task(self._read())

    async def _read(self) -> None:
        async for message in self.outbox.messages():
            self.got.append((asyncio.get_running_loop().time(), message))
            self.held.take(message)
            await asyncio.sleep(self.pause)

    @property
    def times(self) -> list[float]:
        """The arrival times of all messages but the first, in milliseconds."""
        return [round(at * 1000, 3) for at, message in self.got[1:]]


class Bench:
    """A store and its assignments index. Tests notify the outbox themselves."""

    def __init__(self) -> None:
        self.store = Store()
        LocalProposer(self.store)
        self.assignments = Assignments(self.store, lambda nodes, keys, urgency: None)
        do_at_once(self.assignments.begin())

    async def create(self, *things: Any) -> None:
        """Create each object in a separate transaction, because together they may exceed the size limit."""

        with self.store.watch() as changes:
            for thing in things:
                await self.store.update(partial(Transaction.create, obj=thing))
            self.assignments.note(changes.drain())


def virtual(test: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    def call() -> None:
        run(test())

    call.__name__ = test.__name__
    return call


@virtual
async def test_an_idle_stream_sends_immediately_and_a_busy_one_after_a_minimum_gap() -> None:
    bench = Bench()
    await bench.create(task("t1", "w1"), task("t2", "w1"))
    worker = Worker(Outbox("w1", bench.assignments, LoopShare()))
    await asyncio.sleep(1)
    worker.outbox.touch(("task", "t1"), gap(Urgency.OWN, 1))
    await asyncio.sleep(0.001)
    worker.outbox.touch(("peer", "n", "t1"), gap(Urgency.SPREAD, 100))
    worker.outbox.touch(("peer", "n", "t2"), gap(Urgency.SPREAD, 100))
    await asyncio.sleep(0.5)
    worker.outbox.touch(("peer", "n", "t1"), gap(Urgency.SPREAD, 100))
    await asyncio.sleep(0.001)
    worker.outbox.touch(("peer", "n", "t2"), gap(Urgency.SPREAD, 100))
    # A change to the worker's own task does not wait for pending broadcasts, and flushes them.
    worker.outbox.touch(("task", "t2"), gap(Urgency.OWN, 1))
    await asyncio.sleep(1)
    assert worker.times == [1000, 1090, 1501, 1503]
    assert [len(message.changes) for _, message in worker.got[1:]] == [1, 2, 1, 2]
    worker.outbox.end(None)
    await worker.reader


@virtual
async def test_repeated_changes_are_coalesced_for_a_slow_worker() -> None:
    bench = Bench()
    worker = Worker(Outbox("w1", bench.assignments, LoopShare()), pause=10.0)
    await asyncio.sleep(1)
    await bench.create(task("t1", "w1"))
    for _ in range(1000):
        worker.outbox.touch(("task", "t1"), 0.002)
    await asyncio.sleep(30)
    assert [len(message.changes) for _, message in worker.got] == [0, 1]
    worker.outbox.end(None)
    await worker.reader


@virtual
async def test_messages_are_limited_in_changes_and_bytes() -> None:
    bench = Bench()
    worker = Worker(Outbox("w1", bench.assignments, LoopShare()))
    await asyncio.sleep(1)
    configs = [Config(id=f"k{n}") for n in range(5)]
    for config in configs:
        config.spec.data = b"x" * 400_000
    tasks = [task(f"t{n}", "w1", configs=[f"k{n % 5}"]) for n in range(250)]
    await bench.create(*configs, *tasks)
    for config in configs:
        worker.outbox.touch(("config", config.id), 0.0)
    for one in tasks:
        worker.outbox.touch(("task", one.id), 0.0)
    await asyncio.sleep(1)
    sizes = [(len(message.changes), message.ByteSize()) for _, message in worker.got[1:]]
    assert [count for count, _ in sizes] == [3, MAX_CHANGES, MAX_CHANGES, 52]
    assert all(size < MAX_BYTES + 500_000 for _, size in sizes)
    assert len(worker.held) == 255
    worker.outbox.end(None)
    await worker.reader


@virtual
async def test_a_large_full_assignment_is_split_into_several_messages() -> None:
    bench = Bench()
    configs = [Config(id=f"k{n}") for n in range(50)]
    for config in configs:
        config.spec.data = b"x" * 900_000
    await bench.create(*configs)
    await bench.create(task("t1", "w1", configs=[config.id for config in configs]))
    worker = Worker(Outbox("w1", bench.assignments, LoopShare()))
    await asyncio.sleep(1)
    parts = [message for _, message in worker.got]
    assert [part.more for part in parts] == [True, True, False]
    assert {part.type for part in parts} == {AssignmentsMessage.TYPE_COMPLETE}
    assert [(part.applies_to, part.results_in) for part in parts] == [(0, 1), (1, 2), (2, 3)]
    assert key_of(parts[-1].changes[-1]) == ("task", "t1")
    assert len(worker.held) == 51
    worker.outbox.end(None)
    await worker.reader


@virtual
async def test_an_error_ends_the_stream_even_with_pending_changes() -> None:
    bench = Bench()
    worker = Worker(Outbox("w1", bench.assignments, LoopShare()))
    await asyncio.sleep(1)
    worker.outbox.touch(("task", "t1"), 0.0)
    worker.outbox.end(Unavailable("over"))
    worker.outbox.end(None)
    with pytest.raises(Unavailable, match="over"):
        await worker.reader
    assert len(worker.got) == 1


@virtual
async def test_streams_take_turns_and_do_not_starve_the_event_loop() -> None:
    pace = LoopShare(turns=10)
    rounds: list[int] = []
    now = 0

    async def stream() -> None:
        await pace.turn()
        rounds.append(now)

    async def somebody_else() -> None:
        nonlocal now
        for _ in range(20):
            now += 1
            await asyncio.sleep(0)

    gone = asyncio.create_task(pace.turn())
    others = asyncio.create_task(somebody_else())
    streams = [asyncio.create_task(stream()) for _ in range(95)]
    await asyncio.sleep(0)
    streams[50].cancel()
    gone.cancel()
    await asyncio.gather(others, gone, *streams, return_exceptions=True)
    assert len(rounds) == 94
    assert max(rounds.count(one) for one in rounds) <= 10
    assert len(set(rounds)) >= 10
    # Without a queue, a turn is granted immediately.
    await asyncio.sleep(1)
    before = asyncio.get_running_loop().time()
    await pace.turn()
    assert asyncio.get_running_loop().time() == before
