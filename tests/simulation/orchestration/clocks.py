"""Gives a simulated swarm's leader a wall clock that can step, behind the manager's real handling of steps."""

import asyncio

from flota.manager.clock import SteadyClock
from flota.manager.clock_steps import ClockSteps
from flota.simulation.virtual_time import VirtualClock


class LeadersClock:
    """`world.clock` becomes the leader's. The workers' clocks stay right."""

    def __init__(self, world):
        self._world, self._wall, self._tasks = world, VirtualClock(), []
        world.stop_leader()
        self._elect()

    async def step(self, seconds):
        """Set the leader's clock, as NTP does."""
        self._wall.offset += seconds

    async def fail_over(self, seconds):
        """Elect a leader whose clock differs by so many seconds from the last one's."""
        for task in self._tasks:
            task.cancel()
        await asyncio.sleep(0.5)
        self._wall.offset += seconds
        self._elect()

    def _elect(self):
        world = self._world
        clock = SteadyClock(self._wall, asyncio.get_running_loop().time)
        world.clock.now = clock.now
        steps = ClockSteps(world.store, clock)
        self._tasks = [world._group.create_task(work) for work in (steps.lead(self._loops), steps.run())]
        world._agent_tasks += self._tasks

    async def _loops(self):
        world = self._world
        world.start_leader()
        try:
            await asyncio.Event().wait()
        finally:
            world.stop_leader()
