"""When a manager looks for a step of its clock. The simulations test what the leader's loops do after one."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.base.background import cancel
from flota.base.clock_changes import on_clock_change
from flota.manager.clocks.clock import SteadyClock
from flota.manager.leader.clock_steps import ClockSteps
from flota.manager.store import LocalProposer, Store
from flota.v1.objects_pb2 import Node
from tests.simulation.scenes import on_virtual_time


class Machine:
    def __init__(self):
        self.offset, self.readings, self._time = 1e9, 0, asyncio.get_running_loop().time
        self.clock = SteadyClock(self, self._time)

    def now(self):
        self.readings += 1
        return self._time() + self.offset


@pytest.mark.parametrize("noticed_by", ["the kernel", "a reading"])
@pytest.mark.parametrize(("seconds", "starts"), [(3600, 2), (-3600, 2), (1, 1)])
@on_virtual_time
async def test_an_idle_leader_reads_no_clock_and_restarts_its_loops_at_once_after_a_step(noticed_by, seconds, starts):
    machine, started = Machine(), []
    store = Store(machine.clock)
    LocalProposer(store)
    steps = ClockSteps(store, machine.clock)

    async def loops():
        started.append(1)
        await asyncio.Event().wait()

    running = [asyncio.create_task(work) for work in (steps.run(), steps.lead(loops))]
    await asyncio.sleep(5)
    machine.readings = 0
    await asyncio.sleep(600)
    assert machine.readings == 0
    machine.offset += seconds
    (steps.check_soon if noticed_by == "the kernel" else machine.clock.now)()
    await asyncio.sleep(0.1)
    assert len(started) == starts
    await cancel(*running)


@pytest.mark.parametrize(("difference", "restarts_waits"), [(3600, True), (0, False)])
@on_virtual_time
async def test_a_follower_compares_its_clock_with_each_new_transaction(difference, restarts_waits):
    machine = Machine()
    store = Store(SimpleNamespace(now=lambda: machine.now() + difference))
    LocalProposer(store)
    running = asyncio.create_task(ClockSteps(store, machine.clock).run())
    await asyncio.sleep(600)
    await store.update(lambda tx: tx.create(Node(id="n")))
    await asyncio.sleep(600)
    assert bool(store.waits_restart_at) == restarts_waits
    await cancel(running)


async def test_the_kernel_is_asked_to_report_a_change_of_the_wall_clock():
    """A test must not set the machine's clock, so it reads the kernel's view of the timer (proc(5), fdinfo)."""

    def timers():
        links = (link for link in Path("/proc/self/fd").iterdir() if link.exists())
        numbers = [link.name for link in links if "timerfd" in str(link.readlink())]
        return {Path("/proc/self/fdinfo", number).read_text().partition("it_value")[0] for number in numbers}

    before, armed = timers(), asyncio.Event()
    watching = asyncio.create_task(on_clock_change(armed.set))
    await asyncio.wait_for(armed.wait(), 60)
    [timer] = timers() - before
    assert "clockid: 0\nticks: 0\nsettime flags: 03\n" in timer
    await cancel(watching)
    assert timers() == before
