"""One subscriber's buffer."""

import asyncio
from collections.abc import Awaitable

import pytest

from flota.manager.logbroker.missing_nodes import GRACE
from flota.manager.logbroker.subscription import MAX_WAITING, Subscription
from flota.specs.logs.log_lines import Line, Source, unpack
from flota.v1.logs_pb2 import SubscribeLogsRequest
from tests.simulation.virtual_time import run


def line(data: bytes = b"", time: int = 0) -> Line:
    return Source(), time, 1, data


def subscription(follow: bool = True, *, blocks: bool = False) -> Subscription:
    request = SubscribeLogsRequest(blocks=blocks)
    request.options.follow = follow
    made = Subscription("s1", request, 5.0, lambda node_id: node_id)
    made.add("w1")
    made.question("w1")
    made.begin("w1", "call")
    return made


def test_a_full_buffer_blocks_the_worker_until_the_subscriber_reads() -> None:
    async def story() -> None:
        sub = subscription()
        lines = [line(b"x" * 900)] * 100
        put = 0

        async def pour() -> None:
            nonlocal put
            for _ in range(30):
                await sub.put("w1", "call", lines)
                put += 1

        pouring = asyncio.create_task(pour())
        await asyncio.sleep(100)
        # A batch is never split: the batch that fills the buffer is accepted whole.
        assert put == MAX_WAITING // 100_000 + 1
        stream = sub.messages()
        got = 0
        while got < 3000:
            got += len((await anext(stream)).messages)
        await pouring
        await stream.aclose()

    run(story())


def test_ending_a_subscription_unblocks_its_publishers() -> None:
    async def story() -> None:
        sub = subscription()
        pouring = asyncio.create_task(sub.put("w1", "call", [line(b"x" * MAX_WAITING)]))
        await pouring
        waiting = asyncio.create_task(sub.put("w1", "call", [line()]))
        await asyncio.sleep(100)
        assert not waiting.done()
        sub.end()
        await waiting

    run(story())


def test_a_superseded_call_is_ignored_after_the_node_was_asked_again() -> None:
    async def story() -> None:
        sub = subscription(follow=False)
        sub.question("w1")
        await sub.put("w1", "call", [line(b"late")])
        sub.done("w1", "call")
        sub.broken("w1", "call")
        assert sub.open_nodes == ["w1"]
        sub.begin("w1", "new call")
        sub.done("w1", "new call")
        assert [message async for message in sub.messages()] == []

    run(story())


def test_follow_ends_three_seconds_after_the_followed_tasks_ended() -> None:
    async def story() -> None:
        sub = subscription()
        await sub.put("w1", "call", [line(b"last")])
        sub.leave()
        got = [message async for message in sub.messages()]
        assert [line.data for message in got for line in message.messages] == [b"last"]
        assert [warning for message in got for warning in message.warnings] == []
        assert asyncio.get_running_loop().time() == 3.0

    run(story())


def test_short_lines_of_many_nodes_are_taken_and_merged_in_small_steps() -> None:
    nodes, each, taken = 8, 2000, []

    async def story() -> None:
        sub = Subscription("s1", SubscribeLogsRequest(), 5.0, str)

        async def publish(node: int) -> None:
            sub.add(name := f"w{node}")
            sub.question(name)
            sub.begin(name, "call")
            await sub.put(name, "call", [line(b"\n", number * nodes + node) for number in range(each)])
            taken.append(node)
            sub.done(name, "call")

        publishing = asyncio.gather(*map(publish, range(nodes)))
        while not publishing.done():
            await asyncio.sleep(0)
            assert len(taken) <= 1
            taken.clear()
        got = [message.messages async for message in sub.messages()]
        assert max(map(len, got)) <= 1000
        assert [line.timestamp.nanos for part in got for line in part] == list(range(nodes * each))

    run(story())


def test_a_node_whose_clock_was_set_back_keeps_its_order_in_the_merge() -> None:
    async def story() -> None:
        sub = subscription(follow=False, blocks=True)
        sub.add("w2")
        sub.question("w2")
        sub.begin("w2", "call")
        for node, times in (("w1", [1, 5, *[2] * 9000, 7]), ("w2", [3, 6])):
            await sub.put(node, "call", [line(time=time) for time in times])
            sub.done(node, "call")
        got = [time async for message in sub.messages() for _, time, _, _ in unpack(message)]
        assert got == [1, 3, 5, *[2] * 9000, 6, 7]

    run(story())


def test_a_follower_is_told_when_it_has_caught_up_and_which_warnings_hold() -> None:
    async def story() -> None:
        sub = subscription(blocks=True)
        loop = asyncio.get_running_loop()
        loop.call_later(10, sub.warn, "w1", "broke off")
        loop.call_later(11, sub.question, "w1")
        loop.call_later(12, sub.begin, "w1", "call")
        # The subscription has long stopped waiting for this node's order, but the node is still searching.
        ends = asyncio.create_task(_after(5, sub.put("w1", "call", [], caught_up=True)))
        loop.call_later(13, sub.end)
        told = [(round(loop.time()), one.progress.caught_up, one.progress.warnings) async for one in sub.messages()]
        assert told == [(5, True, []), (10, True, ["node w1 broke off"]), (11, True, [])]
        await ends

    run(story())


async def _after(seconds: float, work: Awaitable[None]) -> None:
    await asyncio.sleep(seconds)
    await work


# A missing node gets a line at once, unless it may still return to a followed log. If it returns in time, it gets none.
@pytest.mark.parametrize(
    ("follow", "is_gone", "returns", "named_after"),
    [(False, False, False, [0]), (True, True, False, [0]), (True, False, False, [GRACE]), (True, False, True, [])],
)
def test_a_node_is_named_in_a_line_only_if_its_absence_lasts(follow, is_gone, returns, named_after) -> None:
    async def story() -> None:
        sub = subscription(follow)
        loop = asyncio.get_running_loop()
        began = loop.time()
        sub.warn("w1", "broke off", is_gone=is_gone)
        if returns:
            loop.call_later(GRACE - 1, sub.question, "w1")
        loop.call_later(100, sub.end)
        assert [round(loop.time() - began) async for one in sub.messages() if one.missing_nodes] == named_after

    run(story())
