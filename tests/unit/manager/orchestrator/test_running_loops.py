"""What each leader loop writes and when, alone on a store and on virtual time.

A loop starts in a row's first situation, which changes to the next one every 100 seconds by default.
"""

import asyncio
import copy
from collections import Counter, defaultdict
from functools import partial
from itertools import pairwise
from random import Random

import pytest

from flota.base.background import TaskGroup
from flota.manager.allocator.loop import Allocator
from flota.manager.confirmations import note_answer
from flota.manager.orchestrator.confirmation_requests import unconfirmed
from flota.manager.orchestrator.enforcer import ConstraintEnforcer
from flota.manager.orchestrator.inline_scheduling import InlineScheduler
from flota.manager.orchestrator.loop import Orchestrator
from flota.manager.orchestrator.lost_nodes.orphans import ORPHAN_AFTER, Orphans
from flota.manager.orchestrator.reaper import TaskReaper
from flota.manager.orchestrator.rebalance.loop import Rebalancer
from flota.manager.orchestrator.rollout.results import RolloutRecorder, rollout_of
from flota.manager.scheduler.loop import Scheduler
from flota.manager.store import LocalProposer, Store
from flota.rpc.errors import Unavailable
from flota.v1.objects_pb2 import Service, Task
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.store_pb2 import StoreAction
from tests.simulation.scenes import on_virtual_time
from tests.simulation.virtual_time import VirtualClock, run
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.tables import REMOVE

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


def timeline(writes) -> str:
    return ", ".join(
        f"{round(at, 1):g} {SIGNS[event.kind]}{type(event.object).__name__.lower()}" for at, event in writes
    )


def transaction_sizes(writes) -> list[int]:
    return list(Counter(event.index for _, event in writes).values())


def writes_of(make_loop, *arguments, losses=0, seconds=100, interval=100, describe=timeline):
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
                    await asyncio.sleep(interval)
                    changed.add(leader.store.index + 1)
                    await leader.store.update(partial(change, before, after))
                await asyncio.sleep(seconds)
                for work in running:
                    work.cancel()
        return describe([(at, event) for at, event in writes if event.index not in changed])

    return lambda *cases: run(play(cases))


def test_the_orchestrator_acts_on_the_store_on_events_and_at_deadlines():
    table = """
        task=none                               | 0 +task
        task2=service_id:'removed'              | 0 task
        task=in-restart-delay                            | 5 task
        task -> task=failed                     | 100 +task, 100 task, 105 task
        n1=down web=global                      | 30 task
        n1 web=global -> n1=down web=global     | 100 task
        web=needs-db-started task=none -> web=needs-db-started task=none db=asleep | 0 service, 100 +task, 100 service
    """
    check(table, writes_of(Orchestrator, Random(0)))


def test_the_enforcer_evicts_a_task_once():
    table = """
        web=needs-n2                                             | 0 task
        web=needs-n2 -> web=needs-n2 n1=has-8-cpus                    | 0 task
        web=reserves-cpu n1=has-8-cpus -> web=reserves-cpu -> web=reserves-cpu n1=has-8-cpus | 100 task, 200 task
    """
    check(table, writes_of(ConstraintEnforcer))


def test_the_reaper_deletes_a_task_once_it_has_stopped():
    short = "cluster=spec.orchestration.task_history_retention_limit:1"
    table = f"""
        task=removed,failed                                        | 0 -task
        task=removed -> task=removed,failed                        | 100 -task
        task=stopped task2 -> task=stopped task2 {short}           | 100 -task
        task=stopped task2 {short} web=max-1-restart                 |
        task=stopped task2 cluster=spec.orchestration.task_history_retention_limit:0 web=max-1-restart |
    """
    check(table, writes_of(TaskReaper))


def test_the_tasks_of_a_down_node_are_orphaned_after_a_day():
    table = """
        n1                                                               |
        task=node_id:''                                                  |
        n1=down task=told-to-stop                                            | 86395 task
        n1 -> n1=none                                                    | 100 task
    """
    check(table, writes_of(Orphans, seconds=ORPHAN_AFTER))


def test_the_rebalancer_waits_for_a_node_to_settle_and_for_earlier_moves():
    n1, n2 = "n1=arrival_handled:true", "n2=arrival_handled:true"
    on_join, two = "web=spec.rebalance:REBALANCE_POLICY_ON_JOIN", f"{n1} task2=slot2 web=2-replicas"
    table = f"""
        {on_join}                                         | 3 service, 3 node, 3 service
        {n1} {on_join}                                    |
        {n1} -> {n1} n2                                   | 103 node
        {n1} -> {n1},paused -> n1                         | 100 node, 203 node
        n1=flapping                                       | 290 node
        n1=flapping -> n1=flapping,paused                 |
        n1=flapping {on_join} -> n1=none {on_join}        |
        n1=unknown                                        |
        {n2} {two},rebalance-requested                                  | 0 +task
        {n2} {two},rebalance-requested task=moved,just-started                 | 4 +task
        {n2} {two},rebalance-requested,spec.update.delay.seconds:200 task=moved | 100 +task
        {n2} {two},rebalances-always task=starting -> {n2} {two},rebalances-always | 100 +task
        {n2} {two},rebalances-always
            task3=on-n2,exited-after-1s,failed,told-to-stop,created-300s-ago,unchanged-since-90s-ago,
            running-since-91s-ago | 300 +task
        {n2} {two},rebalance-requested,parallelism-1,update-delay-60s task=moved,just-started
            db=rebalance-requested db-task=on-n2 | 59 +task
        {n2} {two},rebalance-requested task=moved,just-started
            db=2-replicas,rebalance-requested,parallelism-1,update-delay-60s
            db-task=moved,just-started db-task2=slot2 | 4 +task, 59 +task
        {n2} {two},rebalance-requested task=moved,running-since-3s-ago
            db=2-replicas,rebalance-requested db-task=moved,just-started
            db-task2=slot2
            | 2 +task, 4 +task
    """
    check(table, writes_of(Rebalancer, Random(0), seconds=400))


def test_a_rollout_is_stored_for_as_long_as_its_service():
    table = """
        web=stopped task=none                                            | 0.1 +rollout
        web=stopped task=none -> web=0-replicas,version-3 task=none | 0.1 +rollout, 100.1 rollout
        web=0-replicas task=none db=0-replicas -> web=0-replicas task=none | 0.1 +rollout, 0.1 +rollout, 100.1 -rollout
        task=just-started                                                       | 0.1 +rollout, 5.1 rollout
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
        (partial(Rebalancer, rng=Random(0)), "web=rebalance-requested n1=arrival_handled:true | 1.2 service"),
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


ORCHESTRATOR, REBALANCER = partial(Orchestrator, rng=Random(0)), partial(Rebalancer, rng=Random(0))
SETTLED = "n1=arrival_handled:true n2=arrival_handled:true"


@pytest.mark.parametrize(
    ("make_loop", "interval", "row"),
    [
        (ORCHESTRATOR, 0.1, "task -> task=none | 0.1 +task"),
        (ConstraintEnforcer, 0.1, "web=reserves-cpu n1=has-8-cpus -> web=reserves-cpu | 0.1 task"),
        (Orphans, 0.1, "n1 -> n1=none | 0.1 task"),
        (REBALANCER, 0.1, f"{SETTLED} -> {SETTLED} web=rebalance-requested | 1 service"),
        (
            REBALANCER,
            2,
            f"{SETTLED} web=2-replicas task2=slot2 -> {SETTLED} web=2-replicas,rebalances-always task2=slot2 | 5 +task",
        ),
        (RolloutRecorder, 0.5, "task=preparing -> task=starting | 0.1 +rollout, 1.1 rollout"),
        (RolloutRecorder, 0.01, "web=0-replicas task=none db -> web=0-replicas task=none | 0.1 +rollout"),
        (TaskReaper, 0.1, "task -> task=removed,failed -> task=none |"),
    ],
)
def test_only_work_that_can_wait_is_delayed_after_a_recent_pass(make_loop, interval, row):
    check(row, writes_of(make_loop, interval=interval))


def test_a_task_that_was_kept_beyond_a_day_is_orphaned_within_an_hour_of_its_replacement():
    row = "n1=down task=presumed-lost -> n1=down task=presumed-lost task2=on-n2 n2 | 89995 task"
    check(row, writes_of(Orphans, interval=ORPHAN_AFTER, seconds=7200))


@pytest.mark.parametrize(
    ("make_loop", "limit", "work", "situation"),
    [
        (ORCHESTRATOR, "loop._TASK_BATCH_SIZE", 1, "task=none db"),
        (ORCHESTRATOR, "loop._TASK_BATCH_SIZE", 2, "task=stopped task2=held db"),
        (ConstraintEnforcer, "enforcer._TASK_BATCH_SIZE", 2, "web=reserves-cpu n2 task2=on-n2"),
        (RolloutRecorder, "rollout.results._TASK_BATCH_SIZE", 6, "task=starting db db-task=starting"),
        (RolloutRecorder, "rollout.results.MAX_CHANGES_PER_TRANSACTION", 1, "task=starting db db-task=starting"),
    ],
)
def test_a_pass_ends_when_its_batch_is_full(monkeypatch, make_loop, limit, work, situation):
    for size, expected in ((work, [1, 1]), (work + 1, [2])):
        monkeypatch.setattr(f"flota.manager.orchestrator.{limit}", size)
        check(f"{situation} | {expected}", writes_of(make_loop, describe=transaction_sizes))


def test_the_orchestrator_asks_whether_a_rollback_is_possible():
    def status(writes):
        return next(event.object.update_status.message for _, event in writes if isinstance(event.object, Service))

    row = "web=updating,rolls-back-on-failure,has-previous-spec task=failed | update paused *: its secret is gone"
    check(row, writes_of(partial(ORCHESTRATOR, rollback_refusal=lambda _: "its secret is gone"), describe=status))


class WithScheduler:
    """An orchestrator that schedules inline. It starts once the allocator and the scheduler have read the store."""

    def __init__(self, store, clock, *, are_running=True):
        helpers = Allocator(store, clock), Scheduler(store, clock, Random(0))
        self._helpers = helpers if are_running else ()
        self._orchestrator = Orchestrator(store, clock, Random(0), InlineScheduler(*helpers))

    async def run(self):
        async with TaskGroup() as group:
            for helper in self._helpers:
                group.create_task(helper.run())
            await asyncio.sleep(1)
            await self._orchestrator.run()


def placements(writes) -> str:
    """List the nodes of the tasks that the orchestrator creates or removes, with `;` between transactions."""
    nodes = defaultdict(list)
    for _, event in writes:
        if isinstance(task := event.object, Task) and (event.old is None or task.desired_state == REMOVE):
            nodes[event.index].append(task.node_id or "none")
    return "; ".join(map(" ".join, nodes.values()))


def test_the_orchestrator_uses_the_scheduler_once_it_has_read_the_store(monkeypatch):
    monkeypatch.setattr("flota.manager.orchestrator.loop._INLINE_BATCH_SIZE", 2)
    followed = "n2 task2=slot2,on-n2 db=beside-web db-task=on-n2,keeps-affinities"
    table = f"""
        web=3-replicas task=none           | n1 n1; n1
        web=missing-network task=none         | none
        web=one-per-node task=evicted | n1
        {followed}                    | n1
    """
    check(table, writes_of(WithScheduler, describe=placements))
    table = f"""
        task=none  | none
        {followed} | n2
    """
    check(table, writes_of(partial(WithScheduler, are_running=False), describe=placements))


def test_the_pause_between_complete_decisions_grows_with_the_tasks_that_they_read(monkeypatch):
    monkeypatch.setattr("flota.manager.orchestrator.loop._PAUSE_PER_TASK", 10)
    monkeypatch.setattr("flota.manager.orchestrator.replicated.BATCH_SIZE", 1)
    table = """
        task -> task=held                               | 10 task
        web=2-replicas task2=slot2 -> web=2-replicas task2=slot2,held | 20 task
        web=2-replicas task=none                               | 0 +task, 0 +task
        web=needs-db-started task=none db db-task=pending -> web=needs-db-started task=none db db-task
            | 0 service, 10 +task, 10 service
    """
    check(table, writes_of(ORCHESTRATOR, interval=1))


@pytest.mark.parametrize(
    ("make_loop", "row"),
    [
        (ORCHESTRATOR, "task=held | 0 task, 0 task"),
        (partial(WithScheduler, are_running=False), "task=held | 1 task, 1 task"),
        (ConstraintEnforcer, "web=needs-n2 | 0 task, 0 task"),
        (Orphans, "n1=none | 0 task, 0 task"),
    ],
)
def test_a_decision_is_repeated_at_once_if_its_task_changed_before_the_commit(make_loop, row):
    def with_conflict(store, clock):
        async def update(write):
            del store.update
            task = copy.deepcopy(store.tasks.get("task"))
            task.status.message = "reported meanwhile"
            await store.update(lambda tx: tx.update(task))
            return await store.update(write)

        store.update = update
        return make_loop(store, clock)

    check(row, writes_of(with_conflict))
