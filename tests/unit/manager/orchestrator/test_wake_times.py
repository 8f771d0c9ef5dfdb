"""When the orchestrator decides again without an event. A missed time stalls a service, and an early one fails it."""

from flota.manager.orchestrator.loop import decide
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.tables import READY


def wake_time(case: Situation) -> str:
    # A new message would restart the deadlines.
    case.update_message()
    at = decide("web", case.world).wake_at
    return "never" if at is None else f"{at:g}"


def test_a_replacement_waits_for_its_delay_and_its_predecessor():
    table = """
        task                                           | never
        task=failed web=spec.autoscale.target_cpu:50   | 1000
        task=unwanted task2=held                       | 1020
        task=unwanted task2=held n1=just-back          | 1060
        task=unwanted,grace,spec.container.stop_grace_period.nanos:500000000 task2=held | 1040.5
        n1=drained n2 task2=move,n2,failed,not_before.seconds:1001 | 1001
        n1=drained n2 task2=slot2,n2,moves,young web=two | 1004
        web=job,runs task=removed,slot2,job_iteration.index:0 | 1020
        web=zero task=one-off,pending,young            | 1059
        n1=drained n2 task2=slot2,n2,moves,running_since.seconds:997 task3=slot:3,n2,moves,young web=three | 1002
        web=job,runs task=removed,slot2,job_iteration.index:0,meta.updated_at.seconds:930 | never
    """
    check(table, wake_time)


def test_an_unreachable_or_returned_node_is_waited_for():
    table = """
        n1=down                                                      | 1005
        n1=down,status.replace_after.seconds:1100                    | 1100
        n1=restarting                                                | never
        task=presumed-lost n1=just-back                              | 1020
        task=presumed-lost n1=status.since.seconds:999,description.engine.version:'0.1.0' | 1004
        task=returned n1=status.since.seconds:1000                   | never
        task=returned task2=n2 n2=unknown                            | 1000.25
        task=returned task2=starting web=two n1=flapping,just-back   | 1020
        task=returned task2=status.state:TASK_STATE_ASSIGNED web=two n1=flapping,just-back | 1020
        task=returned task2=unhealthy web=two n1=flapping,just-back  | never
    """
    check(table, wake_time)


def test_a_planned_stop_waits_for_another_slot():
    table = """
        web=two n1=drained n2 task2=slot2,n2,starting                            | 1550
        web=two n1=drained n2 task2=slot2,n2,starting,not_before.seconds:990     | 1590
        web=two,serial,spec.update.delay.seconds:200 n1=drained n2 task2=slot2,n2,moves | 1100
        web=two,slot-volume task=evicted n2=unknown task2=slot2,n2               | 1001
        web=two,slot-volume task=evicted n2=just-back task2=slot2,n2             | 1020
    """
    check(table, wake_time)


def test_the_deadline_of_an_update_counts_from_its_last_progress():
    table = """
        web=updating task=pending                                       | 1500
        web=updating,checked task=pending                               | 1540
        web=updating,update_status.resumed_at.seconds:990 task=pending  | 1590
        web=updating task=starting                                      | 1550
        web=updating task=starting,released_at.seconds:970              | 1570
        web=updating task=starting,former_node_id:'n1'                  | 1500
        web=updating task=starting,status.container.started_at.seconds:920 | 1550
        web=updating task=waiting,closed,status.applied_at.seconds:999,status.container.started_at.seconds:920
            | 1569
        web=updating task=closed,former_node_id:'n1',stale              | 1510
        web=updating task=closed,released_at.seconds:970                | 1570
        web=updating task=starting n1=unknown                           | 1001
        web=updating task=young                                         | 1004
        web=updating                                                    | 1505
        web=updating,spec.update.deadline.seconds:900                   | 1805
        web=updating task=old,stopped task2=held,replacing,stale | 1550
        web=updating task=old,stopped,stale task2=held,replacing,pending,young | 1599
        web=updating task=old,stopped task2=starting,replacing,stale    | 1510
        web=updating task=old task2=held,standby,replacing,stale,preparing | 1510
        web=updating task=proven,stopped task2=starting                 | 1500
        web=updating,volume task=starting n1=has-data home=of-web,arrived,move.since.seconds:1 | 1550
        web=updating,no-restart task=presumed-lost n1=down              | 1550
        web=updating,never-lost task=old n1=down                        | 1595
        web=updating task=old n1=restarting                             | 1400
        web=updating,two task=old n1=restarting task2=old,slot2,n2 n2   | never
        web=updating,two task=old,starting n1=restarting task2=old,slot2,n2 n2 | 1400
        web=updating,after-db task=old db                               | 1400
        web=updating,after-job task=old db=job db-task=starting         | 1550
        web=updating,two task=old,failed,unwanted task2=slot2,waiting task3=old,waiting | 1010
        web=updating,two task=old,starting task2=slot2,starting,pid,young | 1004
        web=updating,two,serial,spec.update.delay.seconds:70 task=old,waiting task2=slot2,waiting | 1020
        web=updating,no-restart,update_status.resumed_at.seconds:990 task=presumed-lost n1=down   | 1590
        web=updating,update_status.resumed_at.seconds:990                   | 1590
        web=updating n1=unknown                                             | 1001
        web=updating,spec.update.monitor:{} n1=unknown                      | 1001
        web=updating task=delayed,replaces:'pruned',not_before.seconds:2000 | 2000
        web=updating task=old,unwanted,grace,volume task2=held,replacing    | 1640
        web=updating,spec.depends_on.service:'removed',after-db task=old db | 1400
        web=updating,after-job task=old db=job db-task=starting db-task2=slot2,starting,stale | 1550
        web=updating,spec.update.delay.seconds:5 task=young,running_since.seconds:995 | 1001
        web=updating,spec.update.delay.seconds:2 task=young,running_since.seconds:997 | 1002
        web=updating,spec.update:{delay:{seconds:5};monitor:{}} task=running_since.seconds:995 | never
    """
    check(table, wake_time)


def test_each_stage_of_a_gate_has_a_deadline():
    table = """
        web=release,updating task=old task2=release,running_since.seconds:950 | 1250
        web=release,updating task=old task2=release,starting                  | 1500
        web=release,updating task=old task2=release,unwanted,gate_attempt:9   | 1500
        web=release,updating,after-db task=old db                             | 1400
        web=canary,updating task=old task2=canary,pending                     | 1505
        web=canary,updating task=old task2=canary,starting n1=just-back       | 1505
        web=canary,updating,gate.since.seconds:990 task=old task2=canary,starting | 1595
        web=canary,updating task=old task2=canary,waiting                     | never
        web=canary,updating task=old task2=canary n1=unknown                  | 1001
        web=canary,updating task=old task2=canary,on_trial,running_since.seconds:950 | 1505
        web=canary,updating task=old
            task2=canary,on_trial,running_since.seconds:950,status.container.listen_timed_out:true | 1555
        web=canary,updating task=old task2=canary                             | 1060
        web=canary,counting,updating task=old task2=canary                    | 1560
        web=canary,counting,updating,update_status.resumed_at.seconds:990 task=old task2=canary | 1590
        web=canary,updating,gate.since.seconds:990 task=old task2=canary,on_trial,status.container.listen_timed_out:true
            | 1595
    """
    check(table, wake_time)


def test_a_new_leader_gives_the_nodes_time_to_report():
    def after_election(case):
        case.world.leads_since, case.world.found_by = 999, 1029
        return wake_time(case)

    table = """
        n1=down                                            | 1029
        n1=down,status.since.seconds:999                   | 1005
        n1=down,status.replace_after.seconds:1100          | 1100
        n1=down task=unwanted task2=held,n2 n2             | 1029
        n1=down task=unwanted task2=held,n2 n2 web=spec.lost_after.duration.seconds:9 | never
        web=updating task=confirmed                        | 1001
        web=updating,spec.update.monitor:{}                | never
        web=updating,short-deadline task=starting          | 1014
        n2 task2=moves,replacing,on_trial,n2,confirmed     | 1001
    """
    check(table, after_election)


def test_waits_begin_anew_if_the_time_that_has_passed_is_unknown():
    def after_restart(case):
        case.tables.waits_restart_at = 998
        return wake_time(case)

    table = """
        n1=down                                            | 1013
        n1=down,status.replace_after.seconds:1100          | 1100
        n1=down task=unwanted task2=held,n2 n2             | 1005
        task=unwanted task2=held                           | 1068
        web=zero task=one-off,pending                      | 1058
        web=updating task=confirmed                        | 1003
        web=updating task=starting                         | 1598
        web=canary,counting,updating task=old task2=canary | 1058
        web=updating,after-db task=old db                                   | 1598
        web=release,updating,after-db task=old db                           | 1598
        web=release,updating task=old task2=release                         | 1298
        web=release,updating task=old task2=release,unwanted,gate_attempt:9 | 1898
        web=canary,updating task=old task2=canary,pending                   | 1603
        web=updating task=old task2=needs-room,standby,young n1=prefetches  | 1598
        web=job,runs task=removed,slot2,job_iteration.index:0               | 1068
    """
    check(table, after_restart)


def test_a_job_that_waits_for_another_job_shares_its_progress():
    case = Situation("web=updating,after-job task=old db=job,waits_for:'seed'")
    case.db.spec.depends_on.add(service="seed", condition="CONDITION_COMPLETED")
    case.tables.service("seed")
    case.tables.task(1, READY, service="seed")
    assert wake_time(case) == "1550"
    case.db.waits_for = ""
    assert wake_time(case) == "1400"
