"""What each leader loop writes and when. Each `->` in a row is a change after another 100s."""

from collections import defaultdict
from functools import partial

from flota.manager.orchestrator.moves.enforcer import ConstraintEnforcer
from flota.manager.orchestrator.reaper import TaskReaper
from flota.manager.orchestrator.rollout.results import RolloutRecorder, rollout_of
from flota.manager.orchestrator.supervision.lost_nodes.orphans import ORPHAN_AFTER, Orphans
from flota.v1.objects_pb2 import Service, Task
from flota.v1.rollouts_pb2 import Rollout
from tests.unit.manager.orchestrator.running_loops import ORCHESTRATOR, REBALANCER, WithScheduler, writes_of
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.tables import REMOVE
from tests.unit.manager.orchestrator.traits import NOW


def test_the_orchestrator_acts_on_the_store_on_events_and_at_deadlines():
    table = """
        # At its start, the orchestrator fills empty slots, and marks the tasks of removed services for removal.
        task=none                | at 0s: create task
        task2=of-removed-service | at 0s: update task

        # It replaces a failed task at once, and starts the replacement after the restart delay of 5s.
        task -> task=failed   | at 100s: create task, update task; at 105s: update task
        task=in-restart-delay | at 5s: update task

        # A new leader gives a node that is down 30s to connect. Later, it presumes a global task lost at once.
        n1=down web=global                  | at 30s: update task
        n1 web=global -> n1=down web=global | at 100s: update task

        # It records that a service waits for a dependency, and creates the task as soon as the dependency is met.
        web=needs-db-started task=none -> web=needs-db-started task=none db=asleep
            | at 0s: update service; at 100s: create task, update service
    """
    check(table, writes_of(ORCHESTRATOR))


def test_the_enforcer_evicts_a_task_once():
    table = """
        # A task that breaks a constraint is evicted once, even if its node changes again.
        web=needs-n2                               | at 0s: update task
        web=needs-n2 -> web=needs-n2 n1=has-8-cpus | at 0s: update task

        # A task is evicted when its node loses the reserved CPU, and may stay when the CPU is back.
        web=reserves-cpu n1=has-8-cpus -> web=reserves-cpu -> web=reserves-cpu n1=has-8-cpus
            | at 100s: update task; at 200s: update task
    """
    check(table, writes_of(ConstraintEnforcer))


def test_the_reaper_deletes_a_task_once_it_has_stopped():
    table = """
        # A task that is marked for removal is deleted as soon as it has ended.
        task=removed,failed                 | at 0s: delete task
        task=removed -> task=removed,failed | at 100s: delete task

        # A lower history limit applies at once, but a service with a restart limit keeps a task for each attempt.
        task=stopped task2 -> task=stopped task2 cluster=history-limit-1 | at 100s: delete task
        task=stopped task2 cluster=history-limit-1 web=max-1-restarts    | nothing
        task=stopped task2 cluster=history-limit-0 web=max-1-restarts    | nothing
    """
    check(table, writes_of(TaskReaper))


def test_the_tasks_of_a_down_node_are_orphaned_after_a_day():
    table = """
        # A task is orphaned 24 hours (86400s) after its node went down, here 5s ago, or as soon as the node is removed.
        n1=down task=told-to-stop | at 86395s: update task
        n1 -> n1=none             | at 100s: update task

        # A task on a ready node, or without a node, is never orphaned.
        n1                | nothing
        task=without-node | nothing
    """
    check(table, writes_of(Orphans, seconds=ORPHAN_AFTER))


def test_a_task_that_was_kept_beyond_a_day_is_orphaned_within_an_hour_of_its_replacement():
    table = """
        # The replacement comes after a day, and the next hourly check is 25 hours (90000s) after the node went down.
        n1=down task=presumed-lost -> n1=down task=presumed-lost task2=on-n2 n2 | at 89995s: update task
    """
    check(table, writes_of(Orphans, interval=ORPHAN_AFTER, seconds=7200))


def test_the_rebalancer_waits_for_a_node_to_settle_and_for_earlier_moves():
    table = """
        # A new node is marked as settled once it has been ready for 3s.
        n1=settled -> n1=settled n2 | at 103s: update node
        n1=unknown                  | nothing

        # With the policy `on-join`, only a new node causes a request, which ends at once if nothing has to move.
        web=rebalances-on-join            | at 3s: update service, update node, update service
        n1=settled web=rebalances-on-join | nothing

        # A paused node loses its mark, and counts as new when it is active again.
        n1=settled -> n1=settled,paused -> n1 | at 100s: update node; at 203s: update node

        # A flapping node settles 300s after its return, here 10s ago, unless it is paused or removed before.
        n1=flapping                                                          | at 290s: update node
        n1=flapping -> n1=flapping,paused                                    | nothing
        n1=flapping web=rebalances-on-join -> n1=none web=rebalances-on-join | nothing

        # A move starts as soon as all replicas run.
        n1=settled n2=settled task2=slot2 web=2-replicas,rebalance-requested | at 0s: create task
        n1=settled n2=settled task2=slot2 web=2-replicas,rebalances-always task=starting
            -> n1=settled n2=settled task2=slot2 web=2-replicas,rebalances-always
            | at 100s: create task

        # A move waits for the monitor time of 5s and for the update delay, from the start of the last moved task.
        n1=settled n2=settled task2=slot2 web=2-replicas,rebalance-requested task=moved,just-started
            | at 4s: create task
        n1=settled n2=settled task2=slot2 web=2-replicas,rebalance-requested,update-delay-200s task=moved
            | at 100s: create task
        n1=settled n2=settled task2=slot2 web=2-replicas,rebalance-requested,parallelism-1,update-delay-60s
            task=moved,just-started db=rebalance-requested db-task=on-n2
            | at 59s: create task

        # Each service waits only for its own earlier move.
        n1=settled n2=settled task2=slot2 web=2-replicas,rebalance-requested task=moved,just-started
            db=2-replicas,rebalance-requested,parallelism-1,update-delay-60s db-task=moved,just-started db-task2=slot2
            | at 4s: create task; at 59s: create task
        n1=settled n2=settled task2=slot2 web=2-replicas,rebalance-requested task=moved,running-since-3s-ago
            db=2-replicas,rebalance-requested db-task=moved,just-started db-task2=slot2
            | at 2s: create task; at 4s: create task

        # A node on which a task recently failed right after its start is tried again after 300s.
        n1=settled n2=settled task2=slot2 web=2-replicas,rebalances-always
            task3=on-n2,failed,ran-for-1s,told-to-stop,created-300s-ago,unchanged-since-90s-ago,running-since-91s-ago
            | at 300s: create task
    """
    check(table, writes_of(REBALANCER, seconds=400))


def test_a_rollout_is_stored_for_as_long_as_its_service():
    table = """
        # A rollout is created, updated and deleted with its service, after 0.1s in which events are batched.
        web=stopped task=none                                       | at 0.1s: create rollout
        web=stopped task=none -> web=0-replicas,version-3 task=none | at 0.1s: create rollout; at 100.1s: update rollout
        web=0-replicas task=none db=0-replicas -> web=0-replicas task=none
            | at 0.1s: create rollout, create rollout; at 100.1s: delete rollout

        # A rollout is also updated when a task makes progress, and when the monitor time of 5s ends.
        task=preparing -> task=starting | at 0.1s: create rollout; at 100.1s: update rollout
        task=just-started               | at 0.1s: create rollout; at 5.1s: update rollout
    """
    check(table, writes_of(RolloutRecorder))


def test_a_stored_rollout_is_used_only_for_its_own_change():
    case = Situation("")
    stored = rollout_of(case.tables, case.web, NOW)
    stored.MergeFrom(Rollout(message="stored"))
    case.tables.rollouts.put(stored)
    assert rollout_of(case.tables, case.web, NOW) is stored
    case.web.spec_version.index += 1
    assert rollout_of(case.tables, case.web, NOW).message != "stored"


def test_the_orchestrator_asks_whether_a_rollback_is_possible():
    def status(writes):
        return next(event.object.update_status.message for _, event in writes if isinstance(event.object, Service))

    table = """
        # A failed update is paused if its rollback is refused, and gives the reason.
        web=updating,rolls-back-on-failure,has-previous-spec task=failed | update paused *: its secret is gone
    """
    check(table, writes_of(partial(ORCHESTRATOR, rollback_refusal=lambda _: "its secret is gone"), describe=status))


def placements(writes) -> str:
    """List the nodes of the tasks that the orchestrator creates or removes, with `;` between transactions."""
    nodes = defaultdict(list)
    for _, event in writes:
        if isinstance(task := event.object, Task) and (event.old is None or task.desired_state == REMOVE):
            verb = "create" if event.old is None else "remove"
            nodes[event.index].append(f"{verb} on {task.node_id or 'no node'}")
    return "; ".join(map(", ".join, nodes.values()))


def test_the_orchestrator_uses_the_scheduler_once_it_has_read_the_store(monkeypatch):
    monkeypatch.setattr("flota.manager.orchestrator.loop._INLINE_BATCH_SIZE", 2)
    table = """
        # Tasks are created with their node, here two in a transaction, unless their network cannot be allocated.
        web=3-replicas task=none      | create on n1, create on n1; create on n1
        web=missing-network task=none | create on no node

        # An evicted task does not count against the limit per node when its replacement is placed.
        web=one-per-node task=evicted | create on n1

        # A scale-down keeps the replica that a task of another service must run beside.
        n2 task2=slot2,on-n2 db=beside-web db-task=on-n2,keeps-affinities | remove on n1
    """
    check(table, writes_of(WithScheduler, describe=placements))


def test_the_orchestrator_does_without_a_scheduler_that_has_not_read_the_store():
    table = """
        # Without the scheduler, a new task has no node yet, and a scale-down ignores the tasks of other services.
        task=none                                                         | create on no node
        n2 task2=slot2,on-n2 db=beside-web db-task=on-n2,keeps-affinities | remove on n2
    """
    check(table, writes_of(partial(WithScheduler, are_running=False), describe=placements))
