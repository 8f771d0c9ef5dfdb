"""How the leader loops batch, delay and repeat their work."""

import copy
from collections import Counter
from functools import partial

import pytest

from flota.manager.orchestrator.moves.enforcer import ConstraintEnforcer
from flota.manager.orchestrator.reaper import TaskReaper
from flota.manager.orchestrator.rollout.results import RolloutRecorder
from flota.manager.orchestrator.supervision.lost_nodes.orphans import Orphans
from tests.unit.manager.orchestrator.running_loops import ORCHESTRATOR, REBALANCER, WithScheduler, writes_of
from tests.unit.manager.orchestrator.situations import check


def test_the_pause_between_complete_decisions_grows_with_the_tasks_that_they_read(monkeypatch):
    monkeypatch.setattr("flota.manager.orchestrator.loop._PAUSE_PER_TASK", 10)
    monkeypatch.setattr("flota.manager.orchestrator.modes.replicated.BATCH_SIZE", 1)
    table = """
        # The next decision waits, here 10s for each task of the service and of the dependencies that it awaits.
        task -> task=held                                             | at 10s: update task
        web=2-replicas task2=slot2 -> web=2-replicas task2=slot2,held | at 20s: update task
        web=needs-db-started task=none db db-task=pending -> web=needs-db-started task=none db db-task
            | at 0s: update service; at 10s: create task, update service

        # A decision that filled only one batch of slots continues without a pause.
        web=2-replicas task=none | at 0s: create task, create task
    """
    check(table, writes_of(ORCHESTRATOR, interval=1))


@pytest.mark.parametrize(
    ("make_loop", "row"),
    [
        (ORCHESTRATOR, "task -> task=none | at 0.1s: create task"),
        (ConstraintEnforcer, "web=reserves-cpu n1=has-8-cpus -> web=reserves-cpu | at 0.1s: update task"),
        (Orphans, "n1 -> n1=none | at 0.1s: update task"),
    ],
)
def test_urgent_work_is_not_delayed_after_a_recent_pass(make_loop, row):
    rule = "The loop acts at once on a change that comes 0.1s after its first pass."
    check(f"# {rule}\n{row}", writes_of(make_loop, interval=0.1))


def test_a_rebalance_request_waits_for_the_next_poll():
    table = """
        # The rebalancer polls at most once a second.
        n1=settled n2=settled -> n1=settled n2=settled web=rebalance-requested | at 1s: update service
    """
    check(table, writes_of(REBALANCER, interval=0.1))


def test_a_rebalance_policy_waits_for_the_next_check():
    table = """
        # The policy `always` is checked at most every 5s.
        n1=settled n2=settled web=2-replicas task2=slot2
            -> n1=settled n2=settled web=2-replicas,rebalances-always task2=slot2
            | at 5s: create task
    """
    check(table, writes_of(REBALANCER, interval=2))


def test_the_recorder_delays_mere_progress():
    table = """
        # Progress within a step is written at most once a second.
        task=preparing -> task=starting | at 0.1s: create rollout; at 1.1s: update rollout
    """
    check(table, writes_of(RolloutRecorder, interval=0.5))


def test_the_recorder_batches_events():
    table = """
        # A service that is removed within the first 0.1s, here db, never gets a rollout.
        web=0-replicas task=none db -> web=0-replicas task=none | at 0.1s: create rollout
    """
    check(table, writes_of(RolloutRecorder, interval=0.01))


def test_the_reaper_batches_deletions():
    table = """
        # The reaper pauses for 0.25s after a pass, and skips a task that is gone by then.
        task -> task=removed,failed -> task=none | nothing
    """
    check(table, writes_of(TaskReaper, interval=0.1))


def transactions(writes) -> str:
    """List the writes, with `;` between transactions."""
    sizes = Counter(event.index for _, event in writes).values()
    return "; ".join(", ".join(["write"] * size) for size in sizes)


@pytest.mark.parametrize(
    ("make_loop", "limit", "work", "situation"),
    [
        (ORCHESTRATOR, "loop._TASK_BATCH_SIZE", 1, "task=none db"),
        (ORCHESTRATOR, "loop._TASK_BATCH_SIZE", 2, "task=stopped task2=held db"),
        (ConstraintEnforcer, "moves.enforcer._TASK_BATCH_SIZE", 2, "web=reserves-cpu n2 task2=on-n2"),
        (RolloutRecorder, "rollout.results._TASK_BATCH_SIZE", 6, "task=starting db db-task=starting"),
        (RolloutRecorder, "rollout.results.MAX_CHANGES_PER_TRANSACTION", 1, "task=starting db db-task=starting"),
    ],
)
def test_a_pass_ends_when_its_batch_is_full(monkeypatch, make_loop, limit, work, situation):
    rule = "Two writes share a transaction only if the work for the first one leaves room in the batch."
    for size, expected in ((work, "write; write"), (work + 1, "write, write")):
        monkeypatch.setattr(f"flota.manager.orchestrator.{limit}", size)
        check(f"# {rule}\n{situation} | {expected}", writes_of(make_loop, describe=transactions))


@pytest.mark.parametrize(
    ("make_loop", "row"),
    [
        (ORCHESTRATOR, "task=none | at 0.2s: create task"),
        (REBALANCER, "web=rebalance-requested n1=settled | at 1.2s: update service"),
        (REBALANCER, "web=rebalances-on-join | at 4.2s: update service, update node, *"),
        (ConstraintEnforcer, "web=needs-n2 | at 0.2s: update task"),
        (TaskReaper, "task=removed,failed | at 0.2s: delete task"),
        (Orphans, "n1=none | at 0.2s: update task"),
        (RolloutRecorder, "web=stopped task=none | at 0.3s: create rollout"),
    ],
)
def test_a_lost_commit_is_repeated_after_a_pause(make_loop, row):
    rule = "A loop repeats a lost commit after 0.2s. The rebalancer also waits 1s for its next poll."
    check(f"# {rule}\n{row}", writes_of(make_loop, losses=1))


@pytest.mark.parametrize(
    ("make_loop", "row"),
    [
        (ORCHESTRATOR, "task=held | at 0s: update task, update task"),
        (partial(WithScheduler, are_running=False), "task=held | at 1s: update task, update task"),
        (ConstraintEnforcer, "web=needs-n2 | at 0s: update task, update task"),
        (Orphans, "n1=none | at 0s: update task, update task"),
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

    rule = "The first write is a conflicting report of the task, and the loop's own write follows without a pause."
    check(f"# {rule}\n{row}", writes_of(with_conflict))
