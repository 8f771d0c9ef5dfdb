"""What happens to the tasks of a node that is unreachable, as tables of situations."""

import math

from flota.manager.orchestrator.model.tasks import is_news_for_tasks
from flota.manager.orchestrator.service_decision import decide
from flota.manager.orchestrator.supervision.lost_nodes import orphans, replacing
from flota.v1.objects_pb2 import Task
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.traits import NOW


def lost_after(case: Situation) -> str:
    seconds = replacing.lost_after(case.web, case.cluster)
    return "never" if seconds == math.inf else f"after {seconds:g}s"


def orphaned_a_day_later(case: Situation) -> list[Task]:
    groups = orphans.orphaned("n1", case.tables, NOW + orphans.ORPHAN_AFTER)
    return [task for group in groups for task in group.update]


def begun_slots(case: Situation) -> str:
    return " ".join(str(task.slot) for group in decide("web", case.world).groups for task in group.create)


def test_the_time_until_a_task_counts_as_lost():
    table = """
        # By default, a single replica or a job waits 15s for its node. A service with several tasks does not wait.
        web                      | after 15s
        web cluster=none         | after 15s
        web=2-replicas,scheduled | after 15s
        web=2-replicas           | after 0s
        web=global               | after 0s

        # The service or the cluster can set another time.
        web=never-lost        | never
        cluster=lost-after-7s | after 7s

        # The writer of a volume that waits for its node is never presumed lost.
        # The service's own time overrides that, unless the volume has a lease.
        web=volume cluster=volumes-wait-for-node               | never
        web=volume,lost-after-7s cluster=volumes-wait-for-node | after 7s
        web=failover-volume,lost-after-7s                      | never
    """
    check(table, lost_after)


def test_the_task_of_an_unreachable_node_is_replaced_in_time():
    table = """
        # A task is replaced and presumed lost once its node was unreachable for the lost-after time, by default 15s.
        # A `down` node has been unreachable for 10s.
        n1=down                    | nothing
        n1=down web=lost-after-10s | create new, task SHUTDOWN as presumed lost
        n1=down web=lost-after-0s  | create new, task SHUTDOWN as presumed lost

        # A task that never started, or whose slot has another running task, is shut down without that wait.
        n1=down task=held      | create new, task SHUTDOWN
        n1=down task2=on-n2 n2 | task SHUTDOWN

        # A replacement waits for a stopping task on an unreachable node, until that task counts as lost.
        task=held task2=told-to-stop,on-n2 n2=down                       | nothing
        task=held task2=presumed-lost,on-n2 n2=down                      | task RUNNING
        task=told-to-stop n1=down web=lost-after-10s task2=held,on-n2 n2 | task2 RUNNING

        # A task is not updated while its node's daemon restarts.
        n1=restarting task=old | nothing
    """
    check(table, Situation.task_writes)


def test_an_update_begins_with_the_slots_that_are_not_on_a_refused_node():
    table = """
        # A task on a refused node cannot be stopped, so it must not take the turn of another.
        web=updating,2-replicas task=old task2=old,slot2,on-n2 n2            | 1
        web=updating,2-replicas task=old task2=old,slot2,on-n2 n2 n1=refused | 2
        web=updating,2-replicas task=old task2=old,slot2,on-n2 n2=refused    | 1
    """
    check(table, begun_slots)


def test_a_task_says_what_happens_to_it():
    table = """
        # A task has no message about waiting if its node is ready, or is not expected back.
        n1                         | nothing
        n1=none task=presumed-lost | nothing
        n1=left                    | nothing
        n1=down,drained            | nothing

        # A task that has not started, or has ended, does not wait for its node.
        n1=down task=held   | nothing
        n1=down task=failed | nothing

        # A task that waits for its node says until when. The time is now 00:16:40.
        n1=down                   | n1 is unreachable: the task counts as lost from 1970-01-01 00:16:45 UTC
        n1=down task=told-to-stop | * the task counts as stopped from *
        n1=restarting             | flota on n1 is stopped or restarts: *
        n1=refused                | n1 is refused for its release: *

        # A task that is presumed lost says whether its node is back.
        n1=down task=presumed-lost | n1 is unreachable: the task may still run*
        n1 task=presumed-lost      | n1 is back: *

        # A task that is never replaced says how the user can end the wait.
        n1=down web=never-lost                       | * until the node is drained or removed (lost-after is never)
        n1=down,drained-before-outage web=never-lost | * made active and drained again (lost-after is never)

        # A task that waits because of a volume names the volume or its lease.
        n1=down web=volume cluster=volumes-wait-for-node | * only writer of volume data
        n1=down web=failover-volume                      | * when its lease of * has run out
    """
    check(table, lambda case: replacing.waiting_in_words(case.task, case.web, case.n1, case.cluster))


def test_a_task_of_a_removed_service_waits_for_nothing():
    case = Situation("n1=down")
    assert not replacing.waiting_in_words(case.task, None, case.n1, case.cluster)


def test_a_task_is_orphaned_when_no_report_can_matter():
    table = """
        # A task of a removed node is orphaned, unless it has ended or holds a lease.
        n1=none                  | orphaned
        n1=none task=failed      | kept
        n1=none task=holds-lease | kept

        # A task of a drained node is orphaned once the node was down for 24 hours. The check runs 24 hours from now.
        n1=down,drained             | orphaned
        n1=down,drained,since-in-1s | kept

        # A task is kept if its node is ready, or has no record of when it went down.
        n1=back-10s-ago | kept
        n1=left         | kept

        # On a node that may return, a task is kept if a service still wants it.
        n1=down                   | kept
        n1=down task=told-to-stop | orphaned
        n1=down task=no-service   | orphaned

        # A task that is presumed lost is kept until its replacement runs.
        n1=down task=presumed-lost                      | kept
        n1=down task=presumed-lost task2=on-n2,starting | kept
        n1=down task=presumed-lost task2=on-n2          | orphaned
    """
    check(table, lambda case: "orphaned" if orphaned_a_day_later(case) else "kept")


def test_an_orphaned_task_says_why():
    table = """
        # The message tells a removed node from one that stayed down.
        n1=none         | its node was removed from the swarm
        n1=down,drained | its node has been down for 24 hours
    """
    check(table, lambda case: orphaned_a_day_later(case)[0].status.message)


def test_only_some_changes_of_a_node_concern_its_tasks():
    table = """
        # A change of reachability matters, except for the brief disconnect that every failover causes.
        n1=left                 | matters
        n1=restarting           | matters
        n1=replaceable-long-ago | matters
        n1=unknown              | is ignored

        # The start of maintenance matters.
        n1=paused        | matters
        n1=rebooting     | matters
        n1=shutting-down | matters

        # A new role or address matters, because constraints can refer to it.
        n1=manager     | matters
        n1=new-address | matters
    """
    check(table, lambda case: "matters" if is_news_for_tasks(Situation("").n1, case.n1) else "is ignored")
