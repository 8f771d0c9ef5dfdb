"""KeyedController on virtual time: concurrency, timers, backoff, and the isolation of keys that fail."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager

import pytest

from flota.base.background import cancel
from flota.manager.clocks.clock import SystemClock
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.loops.loop_health import LoopHealth
from flota.manager.store import Store
from flota.rpc.errors import Unavailable
from flota.simulation.virtual_time import run


class Scripted(KeyedController[str]):
    name = "scripted"
    kinds = ("config",)
    retry_delays = 1.0, 4.0

    def __init__(self, **work):
        super().__init__(Store(), SystemClock())
        self.work, self.started = work, defaultdict(list)
        self.began = asyncio.get_running_loop().time()

    def _all_keys(self):
        return self.work

    def _keys_of(self, event):
        return ()

    async def _reconcile(self, key):
        self.started[key].append(round(asyncio.get_running_loop().time() - self.began, 2))
        return await self.work[key]()


@asynccontextmanager
async def running(controller):
    controller.health = LoopHealth()
    task = asyncio.create_task(controller.run())
    try:
        yield controller
        assert not task.done()
    finally:
        await cancel(task)


def taking(seconds, again_in=None):
    return lambda: asyncio.sleep(seconds, again_in)


def raising(error):
    async def work():
        raise error

    return work


def test_a_key_that_always_raises_backs_off_and_does_not_delay_the_others():
    async def main():
        async with running(Scripted(bad=raising(KeyError("x")), good=taking(0, again_in=3))) as controller:
            await asyncio.sleep(0.5)
            controller.enqueue("bad")
            await asyncio.sleep(11)
            assert controller.started == {"bad": [0, 1, 3, 7, 11], "good": [0, 3, 6, 9]}
            [failure] = controller.health.failures()
            assert (failure.subject, failure.count, failure.reason) == ("bad", 5, "KeyError: 'x'")

            controller.work["bad"] = taking(0)
            await asyncio.sleep(4)
            assert controller.health.failures() == []

    run(main())


def test_an_expected_error_is_retried_and_not_reported_as_a_failure():
    async def main():
        async with running(Scripted(key=raising(Unavailable("no quorum")))) as controller:
            await asyncio.sleep(4)
            assert controller.started["key"] == [0, 1, 3]
            assert controller.health.failures() == []

    run(main())


def test_a_key_is_retried_when_something_that_it_awaits_is_cancelled():
    """Awaiting a cancelled task or future raises CancelledError in a key that nobody has cancelled."""

    async def main():
        async with running(Scripted(key=raising(asyncio.CancelledError()))) as controller:
            await asyncio.sleep(4)
            assert controller.started["key"] == [0, 1, 3]

    run(main())


def test_without_a_supervisor_an_unexpected_error_stops_the_controller():
    async def main():
        with pytest.raises(ExceptionGroup):
            await Scripted(key=raising(KeyError("x"))).run()

    run(main())


def test_events_during_a_reconciliation_cause_one_more_after_it():
    async def main():
        async with running(Scripted(key=taking(5))) as controller:
            for _ in range(3):
                await asyncio.sleep(1)
                controller.enqueue("key")
            await asyncio.sleep(60)
            assert controller.started["key"] == [0, 5]

    run(main())


def test_the_concurrency_limit_is_kept():
    class Limited(Scripted):
        max_concurrency = 2

    async def main():
        async with running(Limited(a=taking(1), b=taking(5), c=taking(1), d=taking(1))) as controller:
            await asyncio.sleep(10)
            assert controller.started == {"a": [0], "b": [0], "c": [1], "d": [2]}

    run(main())


def test_an_interrupted_key_can_run_again_at_once():
    async def main():
        async with running(Scripted(key=taking(3600))) as controller:
            await asyncio.sleep(1)
            controller.interrupt("key")
            controller.enqueue("key")
            await asyncio.sleep(1)
            assert controller.started["key"] == [0, 1]

    run(main())


def test_nothing_runs_after_the_controller_has_stopped():
    async def main():
        async with running(Scripted(timer=taking(0, again_in=2), busy=taking(3600))) as controller:
            await asyncio.sleep(1)
        controller.enqueue("timer")
        await asyncio.sleep(10)
        assert controller.started == {"timer": [0], "busy": [0]}
        assert asyncio.all_tasks() == {asyncio.current_task()}

    run(main())
