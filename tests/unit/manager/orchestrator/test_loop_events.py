"""Which changes in the store give each leader loop work. A missed one stalls it, and a needless one wastes time."""

import asyncio
from dataclasses import replace
from random import Random
from types import SimpleNamespace

from google.protobuf.timestamp_pb2 import Timestamp

from flota.manager.clocks.time_slicing import do_at_once
from flota.manager.orchestrator.loop import Orchestrator
from flota.manager.orchestrator.model.decisions import World
from flota.manager.orchestrator.moves.enforcer import ConstraintEnforcer
from flota.manager.orchestrator.moves.rebalance.loop import Rebalancer
from flota.manager.orchestrator.reaper import TaskReaper
from flota.manager.orchestrator.rollout.results import RolloutRecorder
from flota.manager.orchestrator.service_decision import decide
from flota.manager.orchestrator.supervision.lost_nodes.orphans import Orphans
from flota.manager.store import Event
from flota.v1.store_pb2 import StoreAction
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.traits import NOW

CLOCK = SimpleNamespace(now=lambda: NOW)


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
    def has_work(before: Situation, after: Situation) -> str:
        loop = make_loop(after.tables, CLOCK, *arguments)
        loop._on_events(events(loop.kinds, before, after))
        return "wakes" if loop._is_due() or loop._wake_at() is not None else "sleeps"

    return has_work


def after_decision(tables, clock) -> Orchestrator:
    loop = Orchestrator(tables, clock, Random(0))
    decision = decide("web", World(tables, clock.now(), Random(0)))
    loop._follow_up("web", replace(decision, wake_at=None))
    return loop


def decides_again(before: Situation, after: Situation) -> str:
    loop = after_decision(before.tables, CLOCK)
    loop._on_events(events(loop.kinds, before, after))
    return "wakes" if "web" in loop._dirty else "sleeps"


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
        return "writes at once"
    return "sleeps" if second._wake_at() is None else "checks later"


def idle_rebalancer(tables, clock) -> Rebalancer:
    loop = Rebalancer(tables, clock, Random(0))
    do_at_once(loop._begin())
    loop._arrivals.forget("n1")
    loop._dirty = False
    return loop


def test_the_orchestrator():
    table = """
        # The orchestrator wakes when a service changes, or gains or loses a task.
        web -> web=2-replicas        | wakes
        task -> task=none            | wakes
        task=none -> task            | wakes
        task=none -> task=no-service | sleeps

        # It wakes when a task ends, is told to stop, is evicted or ends its trial.
        task -> task=failed       | wakes
        task -> task=told-to-stop | wakes
        task -> task=evicted      | wakes
        task=on-trial -> task     | wakes

        # The start of a task does not wake it, unless a move waits for that start.
        task=starting -> task                               | sleeps
        task2=replaces-task,starting -> task2=replaces-task | sleeps
        task=starting,moved -> task=moved                   | wakes

        # Any change of a canary wakes it.
        task=canary -> task=canary,proven | wakes

        # A report of a presumed-lost task wakes it. So does the start of its replacement, once the node is back.
        task=presumed-lost -> task=returned                                                       | wakes
        task=presumed-lost task2=replaces-task,starting -> task=presumed-lost task2=replaces-task | wakes
        task=presumed-lost n1=down task2=replaces-task,starting -> task=presumed-lost n1=down task2=replaces-task
            | sleeps

        # During an update, a task's readiness or confirmation wakes it, but its own mark `proven` does not.
        web=updating -> web=updating task=ports-closed | wakes
        web=updating -> web=updating task=confirmed    | wakes
        web=updating -> web=updating task=proven       | sleeps

        # It wakes when a task's node goes down or is removed, but not for a brief disconnect.
        n1 -> n1=down    | wakes
        n1 -> n1=none    | wakes
        n1 -> n1=unknown | sleeps

        # A brief disconnect does wake it if the node has a moved task, a canary or a presumed-lost task.
        task=moved -> task=moved n1=unknown                 | wakes
        task=canary -> task=canary n1=unknown               | wakes
        task=presumed-lost -> task=presumed-lost n1=unknown | wakes

        # A new node wakes it only for a global service, which also ignores a brief disconnect.
        n1 -> n2                               | sleeps
        web=global -> web=global n2            | wakes
        web=global n2 -> web=global n2=unknown | sleeps

        # A change of the cluster wakes it only if it affects when tasks count as lost.
        cluster -> cluster=never-lost      | wakes
        cluster -> cluster=recovery-drill  | sleeps
        cluster=none -> cluster            | sleeps
    """
    check(table, wakes(Orchestrator, Random(0)))


def test_the_constraint_enforcer():
    table = """
        # The enforcer wakes when a node changes or joins, but not when it disconnects briefly or is removed.
        n1 -> n1=paused  | wakes
        n1 -> n2         | wakes
        n1 -> n1=unknown | sleeps
        n2 -> n1         | sleeps

        # It wakes when a volume gets a home or is first used there, but not when a move begins.
        n1=has-data -> n1=has-data home                        | wakes
        n1=has-data home -> n1=has-data home=used-in-new-epoch | wakes
        n1=has-data home -> n1=has-data home=moving            | sleeps

        # A task wakes it only by running on another node than the volume that it reads.
        n1=has-data home -> n1=has-data home task=reads-replicated-volume,on-n2          | wakes
        n1=has-data home -> n1=has-data home task=reads-replicated-volume,on-n2,starting | sleeps
        task=volume,starting -> task=volume                                              | sleeps
    """
    check(table, wakes(ConstraintEnforcer))


def test_the_orphans_loop():
    table = """
        # The loop wakes when a node goes down or is removed, but not when one is paused or joins.
        n1 -> n1=down   | wakes
        n1 -> n1=none   | wakes
        n1 -> n1=paused | sleeps
        n1 -> n2        | sleeps
    """
    check(table, wakes(Orphans))


def test_the_reaper():
    table = """
        # The reaper wakes when a task is created, ends or is marked for removal.
        task -> task2        | wakes
        task -> task=failed  | wakes
        task -> task=removed | wakes

        # A task that still runs, or is already deleted, gives it no work.
        task -> task=told-to-stop                                   | sleeps
        task=network-attachment,starting -> task=network-attachment | sleeps
        task=failed -> task=none                                    | sleeps

        # It checks the tasks that await deletion when their node is removed, but not when the node goes down.
        task=removed -> task=removed n1=none                                     | wakes
        task=failed,network-attachment -> task=failed,network-attachment n1=none | wakes
        task=removed -> task=removed n1=down                                     | sleeps

        # A service wakes it only by a new update status, which may free the tasks that the update was judged by.
        web=updating -> web=update-completed | wakes
        web -> web=2-replicas                | sleeps
        web -> db                            | sleeps

        # Any change of an existing cluster wakes it, because the history limit may have changed.
        cluster -> cluster=recovery-drill  | wakes
        cluster=none -> cluster            | sleeps
    """
    check(table, wakes(TaskReaper))


def test_the_rebalancer():
    table = """
        # The rebalancer wakes for a changed service, a new task, or new constraints of a task.
        web -> web=2-replicas | wakes
        task -> task2         | wakes
        task -> task=needs-n1 | wakes

        # It wakes when a task begins to run, ends or changes its readiness, but not for other progress.
        task=starting -> task=unready   | wakes
        task=starting -> task=failed    | wakes
        task -> task=ports-closed       | wakes
        task=preparing -> task=starting | sleeps
        task -> task=proven             | sleeps
    """
    check(table, wakes(idle_rebalancer))


async def test_the_rollout_recorder():
    table = """
        # The recorder wakes for any change of a service, or of a service's task.
        web -> web=2-replicas        | wakes
        task -> task=proven          | wakes
        task=none -> task=no-service | sleeps

        # It wakes when a task's node goes down or is removed, but not for a brief disconnect.
        n1 -> n1=down    | wakes
        n1 -> n1=none    | wakes
        n1 -> n1=unknown | sleeps

        # A new node wakes it only for a global service, which also ignores a brief disconnect.
        n1 -> n2                            | sleeps
        web=global -> web=global n2         | wakes
        web=global -> web=global n1=unknown | sleeps
    """
    check(table, wakes(RolloutRecorder))


def test_a_decision_names_the_events_that_it_waits_for():
    table = """
        # The removal of another node wakes a service only if one of its tasks has to leave its node.
        n1=drained n2 -> n1=drained | wakes
        n2 -> n1                    | sleeps

        # A new task of a dependency wakes a service only while the service waits for that dependency.
        web=needs-db-started db task=none -> web=needs-db-started db task=none db-task | wakes
        web=needs-db-started,waits-for-db db task=returned -> web=needs-db-started,waits-for-db db task=returned db-task
            | wakes
        web=needs-db-started db -> web=needs-db-started db db-task                     | sleeps

        # A service that waits for a dependency also wakes for a new node, but not for a brief disconnect.
        web=needs-db-started db task=none -> web=needs-db-started db task=none n2         | wakes
        web=needs-db-started db task=none -> web=needs-db-started db task=none n1=unknown | sleeps

        # The start of a replica wakes its service if a drain waits for that replica.
        web=2-replicas n1=drained n2 task2=slot2,on-n2,starting -> web=2-replicas n1=drained n2 task2=slot2,on-n2
            | wakes
        web=2-replicas task2=slot2,starting -> web=2-replicas task2=slot2 | sleeps
    """
    check(table, decides_again)


def test_only_a_new_phase_or_change_is_recorded_at_once():
    table = """
        # An unchanged rollout is not written. It is checked later if its tasks run and are being monitored.
        task=starting -> task=starting | sleeps
        task -> task                   | checks later

        # Right after a write, mere progress has to wait, but a new step, cause or spec version does not.
        task=preparing -> task=starting              | checks later
        task=starting -> task=unready                | writes at once
        task=starting -> task=starting web=version-3 | writes at once
    """
    check(table, lambda before, after: asyncio.run(second_rollout(before, after)))
