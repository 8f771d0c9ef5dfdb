"""A late daemon is no dead machine, and a pause is no loss. With default settings, on virtual time."""

import asyncio
from contextlib import asynccontextmanager
from random import Random

import pytest

from flota.base.background import cancel
from flota.manager.dispatcher.term import Term
from flota.manager.orchestrator.supervision.restart import STOP_TIMEOUT
from flota.manager.reports.availability import is_flapping, is_given_up, runs_without_daemon
from flota.manager.store import LocalProposer, Store
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.dispatcher_pb2 import SessionRequest
from flota.v1.objects_pb2 import Node, Task
from flota.v1.types_pb2 import TASK_STATE_SHUTDOWN as SHUTDOWN
from tests.simulation.virtual_time import VirtualClock, run
from tests.unit.manager.dispatcher.swarm import DOWN, READY, RUNNING, network, service, task


class ServerAndClient:
    """Two workers on one network. w1 runs the only replica of `web`, and w2 a client."""

    def __init__(self):
        self.clock = VirtualClock()
        self.store = Store(self.clock)
        LocalProposer(self.store)
        self.machine_answers = False
        self.probes = []
        self.loops = {}
        self.sessions = {}
        # What the workers were told last, by task id.
        self.gets_traffic = {}
        self.desired = {}

    async def probe(self, node, indirect):
        self.probes.append({node_id: list(request.task_ids) for node_id, request in indirect().items()})
        await asyncio.sleep(0.6)
        return self.machine_answers

    async def create(self, *objects):
        await self.store.update(lambda tx: [tx.create(obj) for obj in objects])
        await asyncio.sleep(0.2)

    async def stop_task(self, task_id, **fields):
        stopped = Task()
        stopped.CopyFrom(self.store.tasks.get(task_id))
        stopped.MergeFrom(Task(**fields))
        stopped.desired_state = SHUTDOWN
        await self.store.update(lambda tx: tx.update(stopped))

    def lead(self):
        self.term = Term(self.store, self.clock, Random(1), list, bytes, "m1", probe=self.probe)
        self.loops["leader"] = [asyncio.create_task(self.term.run())]

    async def connect(self, node_id, applies_in=0, **request):
        session = self.term.sessions.open(Caller(Kind.CALLER_WORKER, node_id), SessionRequest(**request))
        self.sessions[node_id] = session.id

        async def beat():
            while True:
                period = self.term.heartbeats.record(node_id, session.id)
                await asyncio.sleep(0.9 * period)

        async def follow():
            async for message in self.term.streams.messages(node_id, session.id):
                await asyncio.sleep(applies_in)
                for change in message.changes:
                    self.gets_traffic[change.peer.task_id] = change.peer.ready
                    self.desired[change.task.id] = change.task.desired_state
                self.term.streams.confirm(node_id, session.id, message.results_in)

        self.loops[node_id] = [asyncio.create_task(beat()), asyncio.create_task(follow())]
        await asyncio.sleep(2)

    async def stall(self, name, seconds):
        await cancel(*self.loops.pop(name))
        await asyncio.sleep(seconds)

    @property
    def w1(self):
        return self.store.nodes.get("w1")


@asynccontextmanager
async def running():
    scene = ServerAndClient()
    tasks = task("t1", "w1", "n1", state=RUNNING), task("client", "w2", "n1", state=RUNNING, service_id="client")
    await scene.create(Node(id="w1"), Node(id="w2"), network("n1"), service("web", "n1"), *tasks)
    scene.lead()
    try:
        await scene.connect("w2")
        await scene.connect("w1")
        yield scene
    finally:
        await cancel(*(loop for loops in scene.loops.values() for loop in loops))


def test_a_node_that_answers_probes_stays_ready_for_half_a_minute_and_keeps_the_last_replica():
    async def story():
        async with running() as scene:
            await asyncio.sleep(60)
            assert not scene.probes
            scene.machine_answers = True
            await scene.stall("w1", 28)
            assert scene.w1.status.state == READY
            assert scene.probes[0] == {"w2": ["t1"]}
            await asyncio.sleep(3)
            assert scene.w1.status.state == DOWN
            await asyncio.sleep(100)
            assert scene.gets_traffic["t1"]
            await scene.create(task("t2", "w2", "n1", state=RUNNING))
            assert not scene.gets_traffic["t1"]
            await scene.stop_task("t2")
            await asyncio.sleep(1)
            assert scene.gets_traffic["t1"]

    run(story())


@pytest.mark.parametrize("leader_changes", [False, True])
def test_a_dead_machine_is_down_at_once_and_its_last_replica_is_withdrawn_later(leader_changes):
    async def story():
        async with running() as scene:
            await scene.stall("w1", 3.4)
            assert scene.w1.status.state == DOWN
            if leader_changes:
                await scene.stall("w2", 0)
                await scene.stall("leader", 0)
                scene.term.end(Unavailable("another manager leads"))
                scene.lead()
                await scene.connect("w2")
            await asyncio.sleep(9)
            assert scene.gets_traffic["t1"]
            await asyncio.sleep(4)
            assert not scene.gets_traffic["t1"]
            scene.probes.clear()
            await asyncio.sleep(10)
            assert not scene.probes

    run(story())


@pytest.mark.parametrize(
    ("silent", "awake", "flaps"), [(5, 1, False), (12, 2, False), (5, 5, True), (40, 1, True), (5, None, True)]
)
def test_only_short_pauses_make_no_node_flapping(silent, awake, flaps):
    async def story():
        async with running() as scene:
            for _ in range(3):
                await scene.stall("w1", silent)
                await scene.connect("w1", awake=awake and {"seconds": awake})
            assert is_flapping(scene.w1, scene.clock.now()) == flaps

    run(story())


@pytest.mark.parametrize("another_serves", [True, False])
def test_a_stop_waits_for_a_slow_restart_while_another_task_serves(another_serves):
    async def story():
        async with running() as scene:
            if another_serves:
                await scene.create(task("t2", "w1", "n1", state=RUNNING))
            await scene.stall("w2", 0)
            await scene.term.sessions.announce_restart("w2", scene.sessions["w2"])
            await asyncio.sleep(20)
            await scene.stop_task("t1")
            await asyncio.sleep(30)
            await scene.connect("w2", applies_in=15)
            await asyncio.sleep(12)
            assert scene.desired["t1"] == (RUNNING if another_serves else SHUTDOWN)
            await asyncio.sleep(2)
            assert scene.desired["t1"] == SHUTDOWN

    run(story())


@pytest.mark.parametrize("when", ["before the stop", "during the stop", "under another leader", "never"])
def test_a_stop_waits_for_a_restarting_node_unless_it_is_refused_for_its_release(when):
    async def refuse_if(scene, moment):
        if when == moment:
            with pytest.raises(FailedPrecondition, match="too old"):
                await scene.connect("w2", description={"engine": {"version": "0.9.0"}})
        await asyncio.sleep(1)

    async def story():
        async with running() as scene:
            await scene.create(task("t2", "w1", "n1", state=RUNNING))
            await scene.stall("w2", 0)
            await scene.term.sessions.announce_restart("w2", scene.sessions["w2"])
            await refuse_if(scene, "under another leader")
            for name in ("w1", "leader"):
                await scene.stall(name, 0)
            scene.lead()
            await scene.connect("w1")
            await refuse_if(scene, "before the stop")
            await scene.stop_task("t1")
            await asyncio.sleep(10)
            assert (scene.desired["t1"] == RUNNING) == (when in ("during the stop", "never"))
            await refuse_if(scene, "during the stop")
            assert (scene.desired["t1"] == RUNNING) == (when == "never")

    run(story())


@pytest.mark.parametrize(
    ("answered", "unanswered", "is_down"), [(True, 15, True), (True, 9, False), (False, 60, False)]
)
def test_a_machine_that_stops_answering_during_a_restart_is_down(answered, unanswered, is_down):
    async def story():
        async with running() as scene:
            await scene.stall("w1", 0)
            await scene.term.sessions.announce_restart("w1", scene.sessions["w1"])
            for scene.machine_answers, seconds in [(answered, 5), (False, unanswered)] * 2:
                await asyncio.sleep(seconds)
                assert not runs_without_daemon(scene.w1)
            assert (scene.w1.status.state == DOWN) == is_down

    run(story())


@pytest.mark.parametrize("restarts", [True, False])
def test_a_task_with_a_lease_is_probed_unless_a_restart_is_going_to_end_it(restarts):
    async def story():
        async with running() as scene:
            writer = task("writer", "w1", "n1", state=RUNNING)
            writer.holds_lease = True
            await scene.create(writer)
            await scene.stall("w1", 0)
            if restarts:
                await scene.term.sessions.announce_restart("w1", scene.sessions["w1"])
            await asyncio.sleep(3)
            assert sorted(scene.probes[0]["w2"]) == (["t1"] if restarts else ["t1", "writer"])

    run(story())


def test_a_drain_gives_up_a_stopped_daemon_only_when_its_machine_no_longer_answers():
    async def story():
        async with running() as scene:
            await scene.stall("w1", 0)
            await scene.term.sessions.announce_restart("w1", scene.sessions["w1"])
            for scene.machine_answers, seconds in (True, 330), (False, 15):
                await asyncio.sleep(seconds)
                drained = Node(status=scene.w1.status, spec={"availability": "NODE_AVAILABILITY_DRAIN"})
                assert drained.status.state == DOWN
                assert is_given_up(drained) != scene.machine_answers

    run(story())


@pytest.mark.parametrize("stall", [2, 10, 25])
def test_a_dead_machine_is_down_as_quickly_after_the_leader_has_stalled(stall):
    async def story():
        async with running() as scene:
            asyncio.get_running_loop().jump(stall)
            # These are read before the leader's own timers fire.
            for node_id, session_id in scene.sessions.items():
                scene.term.heartbeats.record(node_id, session_id)
            await scene.stall("w1", 3.4)
            assert scene.w1.status.state == DOWN

    run(story())


def test_a_held_task_is_stopped_before_the_orchestrator_presumes_so_if_the_wait_cannot_be_stored():
    async def story():
        async with running() as scene:
            await scene.create(task("t2", "w1", "n1", state=RUNNING))
            await scene.stall("w2", 0)
            await scene.term.sessions.announce_restart("w2", scene.sessions["w2"])
            await scene.stop_task("t1")
            scene.store._proposer.propose = lambda _: asyncio.Event().wait()
            await asyncio.sleep(STOP_TIMEOUT - 5)
            assert scene.desired["t1"] == SHUTDOWN

    run(story())


def test_a_replaced_task_gets_no_traffic_when_its_replacement_stops():
    async def story():
        async with running() as scene:
            scene.machine_answers = True
            await scene.stall("w1", 35)
            await scene.stop_task("t1", set_aside={"desired_state": RUNNING})
            await asyncio.sleep(1)
            assert scene.gets_traffic["t1"]
            await scene.create(task("t2", "w2", "n1", state=RUNNING))
            await scene.stop_task("t2")
            await asyncio.sleep(1)
            assert not scene.gets_traffic["t1"]

    run(story())


@asynccontextmanager
async def one_machine():
    scene = ServerAndClient()
    await scene.create(Node(id="m1"))
    scene.lead()
    try:
        await scene.connect("m1")
        yield scene
    finally:
        await cancel(*(loop for loops in scene.loops.values() for loop in loops))


@pytest.mark.parametrize("phase", [0.0, 0.3, 0.6, 0.9, 1.2])
def test_the_only_node_is_probed_in_time_when_its_worker_stalls(phase):
    async def story():
        async with one_machine() as scene:
            await asyncio.sleep(10 + phase)
            assert not scene.probes
            scene.machine_answers = True
            await scene.stall("m1", 28)
            assert scene.store.nodes.get("m1").status.state == READY
            await asyncio.sleep(4)
            assert scene.store.nodes.get("m1").status.state == DOWN

    run(story())


@pytest.mark.parametrize("phase", [0.0, 0.3, 0.6, 0.9, 1.2])
@pytest.mark.parametrize("pause", [1, 2, 3, 60])
def test_the_only_node_stays_ready_through_a_pause_of_its_machine(phase, pause):
    async def story():
        async with one_machine() as scene:
            await asyncio.sleep(10 + phase)
            version = scene.store.nodes.get("m1").meta.version.index
            await scene.stall("m1", 0)
            asyncio.get_running_loop().jump(pause)
            await asyncio.sleep(0.4)
            scene.term.heartbeats.record("m1", scene.sessions["m1"])
            await asyncio.sleep(1)
            assert scene.store.nodes.get("m1").meta.version.index == version

    run(story())
