"""What each leader loop writes and when, alone on a store and on virtual time.

A loop starts in a row's first situation, which changes to the next one every 100 seconds.
"""

import asyncio
import copy
from functools import partial
from itertools import pairwise
from random import Random

import pytest

from flota.base.background import TaskGroup
from flota.manager.confirmations import note_answer
from flota.manager.orchestrator.confirmation_requests import unconfirmed
from flota.manager.orchestrator.enforcer import ConstraintEnforcer
from flota.manager.orchestrator.loop import Orchestrator
from flota.manager.orchestrator.lost_nodes.orphans import ORPHAN_AFTER, Orphans
from flota.manager.orchestrator.reaper import TaskReaper
from flota.manager.orchestrator.rebalance.loop import Rebalancer
from flota.manager.orchestrator.rollout.results import RolloutRecorder, rollout_of
from flota.manager.store import LocalProposer, Store
from flota.rpc.errors import Unavailable
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.store_pb2 import StoreAction
from tests.simulation.scenes import on_virtual_time
from tests.simulation.virtual_time import VirtualClock, run
from tests.unit.manager.orchestrator.situations import Situation, check

TABLES = "clusters", "nodes", "services", "tasks"
SIGNS = {StoreAction.KIND_CREATE: "+", StoreAction.KIND_UPDATE: "", StoreAction.KIND_REMOVE: "-"}


class Leader(LocalProposer):
    """Holds a store with the objects of a situation, and loses its first `losses` commits."""

    def __init__(self, case: Situation, losses: int = 0) -> None:
        self.clock = VirtualClock()
        self.clock.offset = case.world.now - self.clock.EPOCH
        self.store = Store(self.clock)
        self._losses = losses
        super().__init__(self.store)
        for name in TABLES:
            for obj in getattr(case.tables, name):
                getattr(self.store, name).put(copy.deepcopy(obj))

    async def propose(self, data: bytes) -> object:
        if self._losses:
            self._losses -= 1
            raise Unavailable("lost")
        return await super().propose(data)


def change(before: Situation, after: Situation, tx) -> None:
    for name in TABLES:
        old, new, stored = (getattr(tables, name) for tables in (before.tables, after.tables, tx))
        for obj in map(copy.deepcopy, new):
            if old.get(obj.id) is None:
                tx.create(obj)
            elif old.get(obj.id) != obj:
                obj.meta.CopyFrom(stored.get(obj.id).meta)
                tx.update(obj)
        for obj in old:
            if new.get(obj.id) is None:
                tx.remove(stored.get(obj.id))


def writes_of(make_loop, *arguments, losses=0, seconds=100):
    """Return a rule that lists the loop's writes with their times. `+` creates an object, and `-` removes one."""

    async def play(cases):
        leader, writes, changed = Leader(cases[0], losses), [], set()

        async def record(watch):
            while events := await watch.next():
                writes.extend((asyncio.get_running_loop().time(), event) for event in events)

        with leader.store.watch("task", "service", "node", "rollout") as watch:
            async with TaskGroup() as group:
                loop = make_loop(leader.store, leader.clock, *arguments)
                running = group.create_task(record(watch)), group.create_task(loop.run())
                for before, after in pairwise(cases):
                    await asyncio.sleep(100)
                    changed.add(leader.store.index + 1)
                    await leader.store.update(partial(change, before, after))
                await asyncio.sleep(seconds)
                for work in running:
                    work.cancel()
        return ", ".join(
            f"{round(at, 1):g} {SIGNS[event.kind]}{type(event.object).__name__.lower()}"
            for at, event in writes
            if event.index not in changed
        )

    return lambda *cases: run(play(cases))


def test_the_orchestrator_acts_on_the_store_on_events_and_at_deadlines():
    table = """
        task=none                               | 0 +task
        task2=service_id:'removed'              | 0 task
        task=delayed                            | 5 task
        task -> task=failed                     | 100 +task, 100 task, 105 task
        n1=down web=global                      | 30 task
        n1 web=global -> n1=down web=global     | 100 task
        web=after-db task=none -> web=after-db task=none db=asleep | 0 service, 100 +task, 100 service
    """
    check(table, writes_of(Orchestrator, Random(0)))


def test_the_enforcer_evicts_a_task_once():
    table = """
        web=needs-n2                                             | 0 task
        web=needs-n2 -> web=needs-n2 n1=roomy                    | 0 task
        web=cpu n1=roomy -> web=cpu -> web=cpu n1=roomy          | 100 task, 200 task
    """
    check(table, writes_of(ConstraintEnforcer))


def test_the_reaper_deletes_a_task_once_it_has_stopped():
    short = "cluster=spec.orchestration.task_history_retention_limit:1"
    table = f"""
        task=removed,failed                                        | 0 -task
        task=removed -> task=removed,failed                        | 100 -task
        task=stopped task2 -> task=stopped task2 {short}           | 100 -task
        task=stopped task2 {short} web=one-attempt                 |
        task=stopped task2 cluster=spec.orchestration.task_history_retention_limit:0 web=one-attempt |
    """
    check(table, writes_of(TaskReaper))


def test_the_tasks_of_a_down_node_are_orphaned_after_a_day():
    table = """
        n1                                                               |
        task=node_id:''                                                  |
        n1=down task=unwanted                                            | 86395 task
        n1 -> n1=none                                                    | 100 task
    """
    check(table, writes_of(Orphans, seconds=ORPHAN_AFTER))


def test_the_rebalancer_waits_for_a_node_to_settle_and_for_earlier_moves():
    n1, n2 = "n1=arrival_handled:true", "n2=arrival_handled:true"
    on_join, two = "web=spec.rebalance:REBALANCE_POLICY_ON_JOIN", f"{n1} task2=slot2 web=two"
    table = f"""
        {on_join}                                         | 3 service, 3 node, 3 service
        {n1} {on_join}                                    |
        {n1} -> {n1} n2                                   | 103 node
        {n1} -> {n1},paused -> n1                         | 100 node, 203 node
        n1=flapping                                       | 290 node
        n1=flapping -> n1=flapping,paused                 |
        n1=flapping {on_join} -> n1=none {on_join}        |
        n1=unknown                                        |
        {n2} {two},asked                                  | 0 +task
        {n2} {two},asked task=moves,young                 | 4 +task
        {n2} {two},asked,spec.update.delay.seconds:200 task=moves | 100 +task
        {n2} {two},always task=starting -> {n2} {two},always | 100 +task
        {n2} {two},always task3=n2,exited-early,failed,unwanted,earlier,stale,running_since.seconds:909 | 300 +task
    """
    check(table, writes_of(Rebalancer, Random(0), seconds=400))


def test_a_rollout_is_stored_for_as_long_as_its_service():
    table = """
        web=stopped task=none                                            | 0.1 +rollout
        web=stopped task=none -> web=zero,spec_version.index:3 task=none | 0.1 +rollout, 100.1 rollout
        web=zero task=none db=zero -> web=zero task=none                 | 0.1 +rollout, 0.1 +rollout, 100.1 -rollout
        task=young                                                       | 0.1 +rollout, 5.1 rollout
        task=preparing -> task=starting                                  | 0.1 +rollout, 100.1 rollout
    """
    check(table, writes_of(RolloutRecorder))


def test_a_stored_rollout_is_used_only_for_its_own_change():
    case = Situation("")
    stored = rollout_of(case.tables, case.web, 1000)
    stored.MergeFrom(Rollout(message="stored"))
    case.tables.rollouts.put(stored)
    assert rollout_of(case.tables, case.web, 1000) is stored
    case.web.spec_version.index += 1
    assert rollout_of(case.tables, case.web, 1000).message != "stored"


@pytest.mark.parametrize(
    ("make_loop", "row"),
    [
        (partial(Orchestrator, rng=Random(0)), "task=none | 0.2 +task"),
        (partial(Rebalancer, rng=Random(0)), "web=asked n1=arrival_handled:true | 1.2 service"),
        (partial(Rebalancer, rng=Random(0)), "web=spec.rebalance:REBALANCE_POLICY_ON_JOIN | 4.2 service, 4.2 node, *"),
        (ConstraintEnforcer, "web=needs-n2 | 0.2 task"),
        (TaskReaper, "task=removed,failed | 0.2 -task"),
        (Orphans, "n1=none | 0.2 task"),
        (RolloutRecorder, "web=stopped task=none | 0.3 +rollout"),
    ],
)
def test_a_lost_commit_is_repeated_after_a_pause(make_loop, row):
    check(row, writes_of(make_loop, losses=1))


@pytest.mark.parametrize(
    ("answered", "expected", "seconds"), [(True, ["task2", "gone"], 1), (False, ["task", "task2", "gone"], 5)]
)
@on_virtual_time
async def test_a_client_waits_a_limited_time_for_confirmations(answered, expected, seconds):
    store, ids = Leader(Situation("task2=failed task3=confirmed")).store, ["task", "task2", "task3", "gone"]
    async with TaskGroup() as group:
        result = group.create_task(unconfirmed(store, ids, 1000))
        await asyncio.sleep(1)
        assert [task.id for task in store.tasks if task.HasField("confirmation_asked_at")] == ["task"]
        if answered:
            task = copy.deepcopy(store.tasks.get("task"))
            note_answer(task)
            await store.update(lambda tx: tx.update(task))
    assert (result.result(), round(asyncio.get_running_loop().time())) == (expected, seconds)


@on_virtual_time
async def test_a_request_for_confirmation_that_is_not_stored_is_an_error():
    with pytest.raises(Unavailable):
        await unconfirmed(Leader(Situation(""), losses=1).store, ["task"], 1000)
