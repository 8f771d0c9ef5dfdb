"""Which changes in the store give each leader loop work. A missed one stalls it, and a needless one wastes time."""

import asyncio
from dataclasses import replace
from random import Random
from types import SimpleNamespace

from google.protobuf.timestamp_pb2 import Timestamp

from flota.manager.orchestrator.decisions import World
from flota.manager.orchestrator.enforcer import ConstraintEnforcer
from flota.manager.orchestrator.loop import Orchestrator, decide
from flota.manager.orchestrator.lost_nodes.orphans import Orphans
from flota.manager.orchestrator.reaper import TaskReaper
from flota.manager.orchestrator.rebalance.loop import Rebalancer
from flota.manager.orchestrator.rollout.results import RolloutRecorder
from flota.manager.store import Event
from flota.manager.time_slicing import do_at_once
from flota.v1.store_pb2 import StoreAction
from tests.unit.manager.orchestrator.situations import Situation, check

CLOCK = SimpleNamespace(now=lambda: 1000.0)


def events(kinds: tuple[str, ...], before: Situation, after: Situation):
    for kind in kinds:
        old_table, table = (getattr(case.tables, f"{kind}s") for case in (before, after))
        for obj in table:
            if (old := old_table.get(obj.id)) != obj:
                yield Event(kind, StoreAction.KIND_UPDATE if old else StoreAction.KIND_CREATE, obj, old, 1, Timestamp())
        for old in old_table:
            if table.get(old.id) is None:
                yield Event(kind, StoreAction.KIND_REMOVE, old, None, 1, Timestamp())


def wakes(make_loop, *arguments):
    def has_work(before: Situation, after: Situation) -> bool:
        loop = make_loop(after.tables, CLOCK, *arguments)
        loop._on_events(events(loop.kinds, before, after))
        return loop._is_due() or loop._wake_at() is not None

    return has_work


def after_decision(tables, clock) -> Orchestrator:
    loop = Orchestrator(tables, clock, Random(0))
    decision = decide("web", World(tables, clock.now(), Random(0)))
    loop._follow_up("web", replace(decision, wake_at=None))
    return loop


def decides_again(before: Situation, after: Situation) -> bool:
    loop = after_decision(before.tables, CLOCK)
    loop._on_events(events(loop.kinds, before, after))
    return "web" in loop._dirty


async def second_rollout(before: Situation, after: Situation) -> str:
    """Return what the recorder does about a change that follows its last write at once."""
    first, changes = RolloutRecorder(before.tables, CLOCK), {}
    await first._decide("web", changes)
    changes["web"].meta.version.index = 1
    after.tables.rollouts.put(changes.pop("web"))
    second = RolloutRecorder(after.tables, CLOCK)
    second._written_at = {"web": asyncio.get_running_loop().time() + 60}
    await second._decide("web", changes)
    if changes:
        return "writes"
    return "rests" if second._wake_at() is None else "looks again"


def idle_rebalancer(tables, clock) -> Rebalancer:
    loop = Rebalancer(tables, clock, Random(0))
    do_at_once(loop._begin())
    loop._arrivals.forget("n1")
    loop._dirty = False
    return loop


def test_the_orchestrator():
    table = """
        web -> web=2-replicas                                                   | True
        task -> task=none                                                | True
        task=none -> task                                                | True
        task=none -> task=no-service                                  | False
        task=starting -> task                                            | False
        task -> task=failed                                              | True
        task -> task=told-to-stop                                            | True
        task -> task=evicted                                             | True
        task=on-trial -> task                                            | True
        task=canary -> task=canary,proven                                | True
        task=starting,moved -> task=moved                                | True
        task=presumed-lost -> task=returned                              | True
        task=presumed-lost task2=replaces-task,starting -> task=presumed-lost task2=replaces-task | True
        task=presumed-lost n1=down task2=replaces-task,starting -> task=presumed-lost n1=down task2=replaces-task
            | False
        task2=replaces-task,starting -> task2=replaces-task                      | False
        web=updating -> web=updating task=ports-closed                         | True
        web=updating -> web=updating task=confirmed                      | True
        web=updating -> web=updating task=proven                         | False
        n1 -> n1=down                                                    | True
        n1 -> n1=none                                                    | True
        n1 -> n1=unknown                                                 | False
        task=moved -> task=moved n1=unknown                              | True
        task=canary -> task=canary n1=unknown                            | True
        task=presumed-lost -> task=presumed-lost n1=unknown              | True
        n1 -> n2                                                         | False
        web=global -> web=global n2                                      | True
        web=global n2 -> web=global n2=unknown                           | False
        cluster -> cluster=spec.lost_after.never:true                    | True
        cluster -> cluster=feature-level-6                               | False
        cluster=none -> cluster                                          | False
    """
    check(table, wakes(Orchestrator, Random(0)))


def test_the_constraint_enforcer():
    table = """
        n1 -> n1=paused                                                 | True
        n1 -> n2                                                        | True
        n1 -> n1=unknown                                                | False
        n2 -> n1                                                        | False
        task=volume,starting -> task=volume                             | False
        n1=has-data -> n1=has-data home                                 | True
        n1=has-data home -> n1=has-data home=used_in_epoch:2            | True
        n1=has-data home -> n1=has-data home=moving                     | False
        n1=has-data home -> n1=has-data home task=reads-replicated-volume,on-n2             | True
        n1=has-data home -> n1=has-data home task=reads-replicated-volume,on-n2,starting | False
    """
    check(table, wakes(ConstraintEnforcer))


def test_the_orphans_loop():
    table = """
        n1 -> n1=down   | True
        n1 -> n1=none   | True
        n1 -> n1=paused | False
        n1 -> n2        | False
    """
    check(table, wakes(Orphans))


def test_the_reaper():
    table = """
        task -> task2                                                    | True
        task -> task=failed                                              | True
        task -> task=removed                                             | True
        task -> task=told-to-stop                                            | False
        task=failed -> task=none                                         | False
        task=removed -> task=removed n1=none                             | True
        task=failed,attachment_of:'c' -> task=failed,attachment_of:'c' n1=none | True
        task=removed -> task=removed n1=down                             | False
        web=updating -> web=update-completed                                    | True
        web -> web=2-replicas                                                   | False
        web -> db                                                        | False
        cluster -> cluster=feature-level-6                               | True
        cluster=none -> cluster                                          | False
        task=attachment_of:'c',starting -> task=attachment_of:'c' | False
    """
    check(table, wakes(TaskReaper))


def test_the_rebalancer():
    table = """
        task -> task2                   | True
        task=starting -> task=failed    | True
        task -> task=ports-closed             | True
        task -> task=needs-n1           | True
        task -> task=proven             | False
        task=preparing -> task=starting | False
        web -> web=2-replicas                  | True
        task=starting -> task=unready | True
    """
    check(table, wakes(idle_rebalancer))


async def test_the_rollout_recorder():
    table = """
        task -> task=proven                                | True
        task=none -> task=no-service                    | False
        web -> web=2-replicas                                     | True
        n1 -> n1=down                                      | True
        n1 -> n1=none                                      | True
        n1 -> n1=unknown                                   | False
        n1 -> n2                                           | False
        web=global -> web=global n2                        | True
        web=global -> web=global n1=unknown                | False
        cluster=feature-level-5 -> cluster                 | True
        cluster=feature-level-4 -> cluster=feature-level-5 | False
        cluster=none -> cluster                            | False
        cluster -> cluster=spec.lost_after.never:true      | False
    """
    check(table, wakes(RolloutRecorder))


def test_a_decision_names_the_events_that_it_waits_for():
    table = """
        n1=drained n2 -> n1=drained                                      | True
        n2 -> n1                                                         | False
        web=needs-db-started db task=none -> web=needs-db-started db task=none db-task   | True
        web=needs-db-started db task=none -> web=needs-db-started db task=none n2        | True
        web=needs-db-started db task=none -> web=needs-db-started db task=none n1=unknown | False
        web=needs-db-started db -> web=needs-db-started db db-task                       | False
        web=2-replicas n1=drained n2 task2=slot2,on-n2,starting -> web=2-replicas n1=drained n2 task2=slot2,on-n2 | True
        web=2-replicas task2=slot2,starting -> web=2-replicas task2=slot2              | False
        web=needs-db-started,waits-for-db db task=returned -> web=needs-db-started,waits-for-db db task=returned db-task
            | True
    """
    check(table, decides_again)


def test_only_a_new_phase_or_change_is_recorded_at_once():
    table = """
        task=starting -> task=starting                          | rests
        task -> task                                            | looks again
        task=preparing -> task=starting                         | looks again
        task=starting -> task=unready                         | writes
        task=starting -> task=starting web=version-3 | writes
    """
    check(table, lambda before, after: asyncio.run(second_rollout(before, after)))
