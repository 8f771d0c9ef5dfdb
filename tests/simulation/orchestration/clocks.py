"""Simulates wall clock jumps. The leader's clock goes through the manager's real clock step handling."""

import asyncio

from flota.manager.clocks.clock import SteadyClock
from flota.manager.leader.clock_steps import ClockSteps
from flota.simulation.virtual_time import VirtualClock

YEAR = 365 * 86400


def any_step(rng):
    """Return a random clock step of between a second and a year, forward or back."""
    return rng.choice([-1, 1]) * YEAR ** rng.random()


async def step_workers_clocks(world, rng):
    """Step a random worker's clock every few seconds, until cancelled."""
    while True:
        await asyncio.sleep(rng.expovariate(1 / 5))
        rng.choice(world.machines).clock_offset = any_step(rng)


class LeadersClock:
    """Replaces `world.clock` with a leader's clock that tests can step."""

    def __init__(self, world):
        self._world, self._wall, self._tasks = world, VirtualClock(), []
        world.stop_leader()
        self._elect()

    async def step(self, seconds):
        """Set the leader's clock, as NTP does."""
        self._wall.offset += seconds
        self._steps.check_soon()

    async def fail_over(self, seconds):
        """Elect a leader whose clock is offset by `seconds` from the previous leader's."""
        for task in self._tasks:
            task.cancel()
        await asyncio.sleep(0.5)
        self._wall.offset += seconds
        self._elect()

    def _elect(self):
        world, elapsed = self._world, asyncio.get_running_loop().time
        clock = SteadyClock(self._wall, elapsed)

        def now():
            reading = clock.now()
            world.clock_read_at[reading] = elapsed()
            return reading

        world.clock.now = now
        steps = self._steps = ClockSteps(world.store, clock)
        self._tasks = [world._group.create_task(work) for work in (steps.lead(self._loops), steps.run())]
        world._agent_tasks += self._tasks

    async def _loops(self):
        world = self._world
        world.start_leader()
        try:
            await asyncio.Event().wait()
        finally:
            world.stop_leader()
