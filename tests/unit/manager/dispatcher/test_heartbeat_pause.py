"""A swarm's only node sends few heartbeats. Workers' sessions and a leader's dispatcher, on virtual time."""

import asyncio
from contextlib import asynccontextmanager
from itertools import chain, repeat
from random import Random
from unittest.mock import Mock

import pytest

from flota.base.background import cancel
from flota.base.deadlines import MAX_HEARTBEAT_PAUSE
from flota.manager.clocks.clock import SteadyClock
from flota.manager.dispatcher import Dispatcher
from flota.manager.dispatcher import dispatcher as dispatcher_module
from flota.manager.dispatcher.heartbeats import Heartbeats
from flota.manager.dispatcher.liveness.presence import Presence
from flota.manager.store import LocalProposer, Store
from flota.rpc.auth.callers import Caller
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.dispatcher_pb2 import SessionRequest
from flota.v1.objects_pb2 import Cluster, Node, NodeDescription
from flota.v1.types_pb2 import NodePressure, NodeState
from flota.worker.agent.contact import Contact
from flota.worker.agent.description import Description
from flota.worker.agent.node_pressure import Gauge
from flota.worker.agent.reports import ReportStream
from flota.worker.agent.session import Session
from tests.simulation.scenes import on_virtual_time

READY, DOWN = NodeState.NODE_STATE_READY, NodeState.NODE_STATE_DOWN
GIB = 1 << 30


class Worker:
    """A worker's session, and the stream that carries its reports to the dispatcher."""

    def __init__(self, swarm, node_id, may_pause):
        self.heartbeats, self.containers, self.memory_left, self.is_cut_off = 0, 0, GIB, False
        self._swarm, self._may_pause, self._reports = swarm, may_pause, asyncio.Queue()
        self._caller = Caller(Kind.CALLER_WORKER, node_id)
        self.samples = iter(())
        memory = (lambda: (self.memory_left, GIB)), lambda: next(self.samples, None)
        gauge = Gauge(lambda: None, lambda: self.containers, swarm.proc, *memory)
        description = Description(lambda: NodeDescription(pressures=gauge.pressures), gauge)
        self.contact = Contact()
        listener = Mock(find_quicker_manager=lambda _: asyncio.Event().wait())
        self.session = Session(Mock(), listener, Mock(), description, self.contact)
        self.stream = swarm.dispatcher._term.sessions.open(self._caller, SessionRequest())
        self.session.id, self.session._reports = self.stream.id, ReportStream(self)
        beating = self.session._heartbeat(description.current, Mock(create_task=asyncio.create_task))
        self.tasks = [asyncio.create_task(work) for work in (self.session._reports.run(), beating)]

    async def write(self, report):
        if report.HasField("heartbeat"):
            self.heartbeats += 1
            report.heartbeat.may_pause &= self._may_pause
        if not self.is_cut_off:
            self._reports.put_nowait(report)

    async def _arriving(self):
        while True:
            yield await self._reports.get()

    def __aiter__(self):
        self._swarm.caller = self._caller
        return self._swarm.dispatcher.Reports(self._arriving(), None)

    def cancel(self):
        pass

    async def heartbeats_within(self, seconds):
        before = self.heartbeats
        await asyncio.sleep(seconds)
        return self.heartbeats - before


class Swarm:
    def __init__(self, proc):
        self.store, self.proc, self.tasks, self.caller = Store(), proc, [], None
        LocalProposer(self.store)
        self.dispatcher = Dispatcher(self.store, SteadyClock(), Random(1), list, bytes, "m1")

    async def join(self, node_id, may_pause=True):
        if self.store.nodes.get(node_id) is None:
            await self.store.update(lambda tx: tx.create(Node(id=node_id)))
        worker = Worker(self, node_id, may_pause)
        self.tasks += worker.tasks
        await asyncio.sleep(0.5)
        return worker

    def state(self, node_id):
        return self.store.nodes.get(node_id).status.state


@pytest.fixture
def leading(monkeypatch, tmp_path):
    @asynccontextmanager
    async def lead():
        swarm = Swarm(tmp_path)
        monkeypatch.setattr(dispatcher_module, "current_caller", lambda: swarm.caller)
        await swarm.store.update(lambda tx: tx.create(Cluster(id="c")))
        running = asyncio.create_task(swarm.dispatcher.run())
        await asyncio.sleep(0.1)
        try:
            yield swarm
        finally:
            await cancel(*reversed(swarm.tasks), running)

    return lead


@pytest.fixture
def checks(monkeypatch):
    """The times at which the leader checks the nodes' deadlines."""
    times, expire = [], Presence.expire
    monkeypatch.setattr(Presence, "expire", lambda presence, now: times.append(now) or expire(presence, now))
    return times


@on_virtual_time
async def test_heartbeats_begin_with_the_second_node_and_end_with_its_removal(leading, checks):
    async with leading() as swarm:
        own = await swarm.join("m1")
        checks.clear()
        assert (await own.heartbeats_within(600), checks, swarm.state("m1")) == (pytest.approx(60, abs=1), [], READY)
        await swarm.join("w1")
        assert await own.heartbeats_within(60) >= 60
        await cancel(*swarm.tasks[-2:])
        await swarm.store.update(lambda tx: tx.remove(tx.nodes.get("w1")))
        await asyncio.sleep(2)
        checks.clear()
        assert (await own.heartbeats_within(600), checks, swarm.state("m1")) == (pytest.approx(60, abs=1), [], READY)


@on_virtual_time
async def test_an_unreachable_node_is_down_three_periods_after_a_second_node_joins(leading):
    async with leading() as swarm:
        (await swarm.join("m1")).is_cut_off = True
        await asyncio.sleep(5)
        await swarm.join("w1")
        await asyncio.sleep(2.4)
        assert swarm.state("m1") == READY
        await asyncio.sleep(0.2)
        assert (swarm.state("m1"), swarm.state("w1")) == (DOWN, READY)


@on_virtual_time
async def test_the_only_node_is_down_when_its_worker_has_ended(leading):
    async with leading() as swarm:
        own = await swarm.join("m1")
        await asyncio.sleep(600)
        await cancel(*own.tasks)
        swarm.dispatcher._term.sessions.close(own.stream)
        await asyncio.sleep(3.1)
        assert swarm.state("m1") == DOWN


@on_virtual_time
async def test_the_only_nodes_worker_and_manager_notice_that_the_other_hangs(leading):
    async with leading() as swarm:
        own = await swarm.join("m1")
        await asyncio.sleep(600)
        assert (own.contact.is_late, swarm.state("m1")) == (False, READY)
        own.is_cut_off = True
        await asyncio.sleep(MAX_HEARTBEAT_PAUSE + 4)
        assert (own.contact.is_late, swarm.state("m1")) == (True, DOWN)


@on_virtual_time
async def test_a_tasks_peak_of_memory_during_a_pause_is_reported_once(leading, monkeypatch):
    reported = []
    monkeypatch.setattr(Heartbeats, "_record_task_memory", lambda _, __, usage: reported.append(usage.task_memory.used))
    async with leading() as swarm:
        own = await swarm.join("m1")
        reported.clear()
        own.samples = chain([{"t": 1}, {"t": GIB}, None], repeat({"t": 2}))
        await asyncio.sleep(2.5 * MAX_HEARTBEAT_PAUSE)
        assert reported == [{"t": GIB}, {"t": 2}]


@on_virtual_time
async def test_a_worker_that_cannot_pause_keeps_its_deadline(leading):
    async with leading() as swarm:
        own = await swarm.join("m1", may_pause=False)
        assert await own.heartbeats_within(60) >= 60
        own.is_cut_off = True
        await asyncio.sleep(3.5)
        assert swarm.state("m1") == DOWN


@on_virtual_time
async def test_memory_pressure_on_the_only_node_is_reported_within_a_second(leading):
    async with leading() as swarm:
        own = await swarm.join("m1")
        for left, pressures in ((0, [NodePressure.NODE_PRESSURE_MEMORY]), (GIB, [])):
            await asyncio.sleep(603)
            own.memory_left = left
            assert await own.heartbeats_within(1.1) == 1
            assert swarm.store.nodes.get("m1").description.pressures == pressures


@pytest.mark.parametrize(("is_cut_off", "containers"), [(False, 7), (True, 0)])
@on_virtual_time
async def test_a_reader_gets_the_recent_usage_of_the_only_node_unless_it_hangs(leading, is_cut_off, containers):
    async with leading() as swarm:
        own = await swarm.join("m1")
        own.containers, own.is_cut_off = 7, is_cut_off
        await asyncio.sleep(5)
        await asyncio.wait_for(swarm.dispatcher.refresh_usage(), 1)
        assert swarm.dispatcher.usage("m1").containers == containers


@pytest.mark.parametrize("hangs", [False, True])
@on_virtual_time
async def test_an_unanswered_report_shows_the_only_node_that_its_manager_hangs(leading, hangs):
    async with leading() as swarm:
        own = await swarm.join("m1")
        own.is_cut_off = hangs
        swarm.tasks.append(asyncio.create_task(own.session._send([])))
        await asyncio.sleep(1.5)
        assert own.contact.is_late == hangs


@on_virtual_time
async def test_the_old_connections_last_heartbeat_does_not_leave_the_new_one_paused(leading):
    async with leading() as swarm:
        own = await swarm.join("m1")
        swarm.dispatcher._term.heartbeats.record("m1", own.stream.id, ask=lambda: None)
        await swarm.join("w1")
        await asyncio.sleep(60)
        assert swarm.state("m1") == READY


@on_virtual_time
async def test_deadlines_are_checked_at_most_five_times_a_second_and_still_met_exactly(leading, checks):
    async with leading() as swarm:
        workers = [await swarm.join(node_id) for node_id in ("m1", *(f"w{number}" for number in range(20)))]
        workers[5].is_cut_off = True
        await asyncio.sleep(0)
        deadline = swarm.dispatcher._term._presence._nodes["w4"].deadline
        await asyncio.sleep(10)
        assert swarm.state("w4") == DOWN
        assert min(abs(at - deadline) for at in checks) < 0.002
        assert len(checks) <= 5 * (checks[-1] - checks[0])


@pytest.mark.parametrize("left", [0.26, 0.3, 0.55])
@on_virtual_time
async def test_a_deadline_that_becomes_earlier_is_met_exactly(leading, checks, left):
    async with leading() as swarm:
        await swarm.join("m1")
        (await swarm.join("w1")).is_cut_off = True
        presence = swarm.dispatcher._term._presence
        deadline = swarm.dispatcher._term.heartbeats._poll_at + left
        presence._put("w1", presence._nodes["w1"], deadline)
        await asyncio.sleep(2)
        assert min(abs(at - deadline) for at in checks) < 0.002
