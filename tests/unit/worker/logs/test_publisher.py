"""The worker's log publisher, against the real log broker and with growing log files."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from flota.rpc.channels import node_channel
from flota.specs.logs.log_cursor import LogCursor
from flota.specs.logs.log_lines import line_of
from flota.v1.logs_pb2 import LogOptions, LogStream, SubscribeLogsRequest
from flota.v1.logs_pb2_grpc import LogsStub
from flota.v1.types_pb2 import TaskState
from flota.worker.logs import TaskLog, changes, merging
from flota.worker.logs.entries import LogEntry
from flota.worker.logs.files import CHUNK, LogFile
from tests.unit.manager.dispatcher.swarm import TIMEOUT, DispatcherSwarm, task
from tests.unit.manager.dispatcher.wire import Wire
from tests.unit.worker.logs.conmon import BEGIN, Conmon
from tests.unit.worker.logs.scene import PublishingWorker, Subscriber


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[PublishingWorker]:
    async with DispatcherSwarm(tmp_path / "swarm").serving() as swarm:
        scene = PublishingWorker(swarm, tmp_path)
        await scene.fill()
        await scene.listen()
        yield scene
        await scene.close()


async def test_a_subscription_without_follow_gets_all_lines_and_ends(scene: PublishingWorker) -> None:
    one, two = await scene.task("t1"), await scene.task("t2")
    one.write("a", "b")
    two.write("c", stream="stderr")
    subscriber = scene.subscribe()
    assert sorted(await subscriber.end()) == ["a\n", "b\n", "c\n"]
    assert subscriber.warnings == []
    messages = {one.data: one for message in subscriber.messages for one in message.messages}
    context = messages[b"a\n"].context
    assert (context.task_id, context.service_id, context.node_id) == ("t1", "web", "w1")
    assert messages[b"b\n"].timestamp.ToNanoseconds() == BEGIN + 1_000_000
    assert messages[b"c\n"].stream == LogStream.LOG_STREAM_STDERR


async def test_tail_since_and_streams(scene: PublishingWorker) -> None:
    one = await scene.task("t1")
    one.write("a", "b")
    one.write("c", stream="stderr")
    assert await scene.subscribe(tail=2).end() == ["b\n", "c\n"]
    assert await scene.subscribe(since=BEGIN + 2_000_000).end() == ["c\n"]
    assert await scene.subscribe("t1", streams=[LogStream.LOG_STREAM_STDOUT], tail=1).end() == ["b\n"]


async def test_lines_of_several_tasks_are_merged_by_timestamp(scene: PublishingWorker) -> None:
    logs = [await scene.task(f"t{number}") for number in range(3)]
    # Lines are a millisecond apart, so the logs overlap in time. Each log is longer than one read chunk.
    for number, log in enumerate(logs):
        log.lines = number * 500
        log.write(*(f"{number} {'x' * 100}" for _ in range(2000)))
    subscriber = scene.subscribe()
    await subscriber.end()
    times = [one.timestamp.ToNanoseconds() for message in subscriber.messages for one in message.messages]
    assert len(times) == 6000
    assert times == sorted(times)


async def test_until_excludes_later_lines(scene: PublishingWorker) -> None:
    one = await scene.task("t1")
    one.write("a", "b", "c")
    assert await scene.subscribe(until=BEGIN + 1_000_000).end() == ["a\n", "b\n"]
    assert await scene.subscribe(until=BEGIN + 1_000_000, follow=True).end() == ["a\n", "b\n"]


async def test_the_tail_applies_before_until_as_in_docker_unless_it_is_in_range(scene: PublishingWorker) -> None:
    (await scene.task("t1")).write("a", "b", "c")
    assert await scene.subscribe(until=BEGIN + 1_000_000, tail=2).end() == ["b\n"]
    assert await scene.subscribe(until=BEGIN + 1_000_000, tail=2, tail_in_range=True).end() == ["a\n", "b\n"]


async def test_tasks_without_a_container_have_no_log_lines(scene: PublishingWorker) -> None:
    scene.logs["t1"] = TaskLog("t1", "web", scene.directory / "t1/log", ended=False)
    await scene.swarm.create(task("t1", "w1", state=TaskState.TASK_STATE_PREPARING))
    assert await scene.subscribe().end() == []


async def test_follow_streams_new_lines_including_those_of_later_tasks(scene: PublishingWorker) -> None:
    one = await scene.task("t1")
    one.write("old", "a")
    follower = scene.subscribe(follow=True, tail=1)
    await follower.until("a\n")
    one.write("b")
    await follower.until("a\n", "b\n")
    one.rotate()
    one.write("c")
    await follower.until("a\n", "b\n", "c\n")
    # `tail` does not apply to a task that starts later.
    two = await scene.task("t2")
    two.write("d", "e")
    scene.publisher.changed()
    one.write("f")
    await follower.until("a\n", "b\n", "c\n", "d\n", "e\n", "f\n")
    follower.go()


async def test_follow_picks_up_a_log_file_that_is_created_after_its_task(scene: PublishingWorker) -> None:
    await scene.task("t1")
    follower = scene.subscribe(follow=True)
    scene.logs["t2"] = TaskLog("t2", "web", scene.directory / "t2/log", ended=False)
    await scene.swarm.create(task("t2", "w1", state=TaskState.TASK_STATE_PREPARING))
    scene.publisher.changed()
    Conmon(scene.directory / "t2/log").write("here")
    scene.publisher.changed()
    await follower.until("here\n")
    follower.go()


async def test_following_a_task_delivers_all_its_lines_and_ends_with_the_task(scene: PublishingWorker) -> None:
    one = await scene.task("t1")
    one.write("a")
    follower = scene.subscribe("t1", follow=True)
    await follower.until("a\n")
    one.write(*(f"last {number}" for number in range(5000)))
    await scene.end("t1")
    lines = await follower.end()
    assert lines[-1] == "last 4999\n"
    assert len(lines) == 5001
    assert follower.warnings == []


async def test_the_last_lines_of_a_deleted_task_are_delivered(scene: PublishingWorker) -> None:
    one = await scene.task("t1")
    one.write("a")
    follower = scene.subscribe("t1", follow=True)
    await follower.until("a\n")
    one.write("b")
    one.path.unlink()
    del scene.logs["t1"]
    scene.publisher.changed()
    await follower.until("a\n", "b\n")
    follower.go()


@pytest.mark.slow
async def test_a_subscriber_that_does_not_read_blocks_only_itself(
    scene: PublishingWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = await scene.task("t1")
    one.write(*("x" * 1000 for _ in range(20_000)))
    reads = 0

    class Counting(LogFile):
        def read(self) -> list[LogEntry] | None:
            nonlocal reads
            reads += self.path == one.path
            return super().read()

    monkeypatch.setattr(merging, "LogFile", Counting)
    lazy = scene.subscribe("t1", reads=False)
    before = -1
    # Loop until the publisher stops reading for the blocked subscriber. Others must still be served.
    while reads != before or not reads:
        before = reads
        number = len(scene.logs)
        (await scene.task(f"q{number}")).write("quick")
        assert await scene.subscribe(f"q{number}").end() == ["quick\n"]
    assert reads * CHUNK < one.path.stat().st_size / 2
    lines = 0
    async for message in lazy.call:
        lines += len(message.messages)
    assert lines == 20_000


async def test_reading_stops_when_a_follower_disconnects(scene: PublishingWorker) -> None:
    one = await scene.task("t1")
    one.write("a")
    follower = scene.subscribe(follow=True)
    await follower.until("a\n")
    assert len(scene.publisher) == 1
    follower.go()
    async with asyncio.timeout(TIMEOUT):
        while len(scene.publisher):  # noqa: ASYNC110
            await asyncio.sleep(0.005)


async def test_follow_resumes_after_a_broken_connection(scene: PublishingWorker) -> None:
    one = await scene.task("t1")
    one.write("a")
    follower = scene.subscribe(follow=True)
    await follower.until("a\n")
    await scene.unlisten()
    one.write("b")
    await scene.listen()
    await follower.until("a\n", "b\n")
    follower.go()


async def test_follow_resumes_when_only_the_bulk_connection_is_lost_for_good(scene: PublishingWorker) -> None:
    one = await scene.task("t1")
    one.write("a")
    await scene.unlisten()
    async with Wire(scene.swarm.address).up() as address:
        bulk = node_channel(scene.swarm.identity("w1"), address)
        await scene.listen(bulk)
        follower = scene.subscribe(follow=True)
        await follower.until("a\n")
        assert bulk.get_state().name == "READY"
    async with bulk:
        one.write("b")
        await follower.until("a\n", "b\n")
        follower.go()


async def test_the_publisher_reconnects_after_a_leader_change(scene: PublishingWorker) -> None:
    one = await scene.task("t1")
    one.write("a")
    assert await scene.subscribe().end() == ["a\n"]
    await scene.swarm.lose()
    await scene.swarm.lead()
    assert await scene.subscribe().end() == ["a\n"]


async def test_follow_falls_back_to_polling_without_inotify(
    scene: PublishingWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def none_left(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(changes.Inotify, "add_watch", none_left)
    one = await scene.task("t1")
    follower = scene.subscribe(follow=True)
    one.write("a")
    await follower.until("a\n")
    one.write("b")
    await follower.until("a\n", "b\n")
    follower.go()


@pytest.mark.parametrize("options", [{}, {"tail": 5}])
async def test_a_worker_continues_after_its_clock_was_set_back(scene: PublishingWorker, options) -> None:
    one = await scene.task("t1")
    one.lines = 600_000
    one.write("ahead")
    subscriber = scene.subscribe(follow=True, **options)
    await subscriber.until("ahead\n")
    one.lines, lines = 0, ["ahead\n"]
    for number in (2, 3):
        await scene.unlisten()
        one.write(f"away {number}")
        await scene.listen()
        await subscriber.until(*lines, f"away {number}\n")
        one.write(f"back {number}")
        (await scene.task(f"t{number}")).write(f"new {number}")
        lines += [f"{word} {number}\n" for word in ("away", "back", "new")]
        await subscriber.until(*lines)


@pytest.mark.parametrize("position_is_gone", [False, True])
async def test_a_subscriber_resumes_at_each_tasks_position(scene: PublishingWorker, position_is_gone: bool) -> None:
    ahead, behind = await scene.task("t1"), await scene.task("t2")
    cursor = LogCursor(LogOptions(), 0)

    async def new_lines() -> list[bytes]:
        request = SubscribeLogsRequest(selector={"service_ids": ["web"]}, options=cursor.options())
        await (subscriber := Subscriber(scene.person, request, True)).end()
        return sorted(
            one.data for batch in subscriber.messages for one in batch.messages if cursor.advance([line_of(one)])
        )

    ahead.lines = 600_000
    ahead.write("a")
    assert await new_lines() == [b"a\n"]
    if position_is_gone:
        ahead.rotate()
    else:
        ahead.lines = 0
    ahead.write(*["b"] * 5000)
    behind.write("c")
    assert await new_lines() == [b"b\n"] * 5000 + [b"c\n"]
    assert await new_lines() == []


@pytest.mark.parametrize("options", [{}, {"tail": 4}, {"text": "x"}, {"text": "x", "tail": 4}])
async def test_a_subscriber_resumes_among_lines_with_the_same_timestamp(scene: PublishingWorker, options) -> None:
    one = await scene.task("t1")
    one.write("x", mark="P")
    for number in range(6):
        one.lines = 1
        one.write(f"x{number}")
    cursor, received = LogCursor(LogOptions(**options), 0), []

    async def read():
        request = SubscribeLogsRequest(selector={"service_ids": ["web"]}, options=cursor.options())
        await (subscriber := Subscriber(scene.person, request, True)).end()
        return [message for batch in subscriber.messages for message in batch.messages]

    expected = [message.data for message in await read()]
    for _ in range(8):
        # Each stream breaks after one line.
        received += [message.data for message in (await read())[:1] if cursor.advance([line_of(message)])]
    assert received == expected


async def test_a_resumed_tail_has_the_requested_lines_of_each_task(scene: PublishingWorker) -> None:
    quiet, busy = await scene.task("t1"), await scene.task("t2")
    quiet.write("q1", "q2", "q3")
    busy.lines = 100
    busy.write("b1", "b2", "b3")
    cursor = LogCursor(LogOptions(tail=2), BEGIN + 10**15)

    async def read():
        request = SubscribeLogsRequest(selector={"service_ids": ["web"]}, options=cursor.options())
        await (subscriber := Subscriber(scene.person, request, True)).end()
        return [message for batch in subscriber.messages for message in batch.messages]

    # Only one line arrives before the stream breaks.
    assert cursor.advance([line_of(message) for message in await read() if message.data == b"b2\n"])
    busy.write("b4")
    assert [message.data for message in await read() if cursor.advance([line_of(message)])] == [
        b"q2\n",
        b"q3\n",
        b"b3\n",
    ]


async def test_a_tail_of_zero_gets_the_lines_written_during_a_reconnect(scene: PublishingWorker, monkeypatch) -> None:
    monkeypatch.setattr("flota.manager.logbroker.subscription.wall_time_ns", lambda: BEGIN + 1)
    one = await scene.task("t1")
    one.write("old")
    subscriber = scene.subscribe(follow=True, tail=0)
    # Subscriptions reach the worker in order, so the first has arrived once this one is answered.
    await scene.subscribe(follow=True).until("old\n")
    await scene.unlisten()
    one.write("away")
    await scene.listen()
    await subscriber.until("away\n")


@pytest.mark.parametrize("options", [{"tail": 0}, {"tail": 3, "text": "away"}, {"since": {"seconds": 2**32}}])
@pytest.mark.parametrize("began", [0, BEGIN + 10**15])
async def test_quiet_tasks_resume_at_their_position_regardless_of_clocks(
    scene: PublishingWorker, options, began
) -> None:
    quiet, empty = await scene.task("t1"), await scene.task("t2")
    quiet.lines = 600_000
    quiet.write("old")
    cursor = LogCursor(LogOptions(follow=True, **options), began)

    def request():
        return SubscribeLogsRequest(selector={"service_ids": ["web"]}, options=cursor.options())

    call = LogsStub(scene.person).SubscribeLogs(request(), timeout=TIMEOUT)
    assert not (await call.read()).ByteSize(), "the leader confirms the stream"
    assert [cursor.start_at(start) for start in (await call.read()).starts] == [True, True]
    call.cancel()
    quiet.lines = 0
    quiet.write(*["away"] * 5)
    empty.write("away, too")
    await Subscriber(scene.person, request(), True).until(*["away\n"] * 5, "away, too\n")


async def test_context_lines_follow_as_they_are_written(scene: PublishingWorker) -> None:
    log = await scene.task("t1")
    log.write("error 1", "a", "b", "error 2")
    follower = scene.subscribe(follow=True, tail=1, search={"texts": ["error"], "after": 1})
    await follower.until("error 2\n")
    log.write("c", "d", "error 3")
    await follower.until("error 2\n", "c\n", "error 3\n")
    follower.go()
