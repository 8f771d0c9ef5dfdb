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
        task=failed web=scales-by-cpu   | 1000
        task=told-to-stop task2=held                       | 1020
        task=told-to-stop task2=held n1=back-10s-ago          | 1060
        task=told-to-stop,grace-period-30s,spec.container.stop_grace_period.nanos:500000000 task2=held | 1040.5
        n1=drained n2 task2=prepared-move,on-n2,failed,delay-ends-in-1s | 1001
        n1=drained n2 task2=slot2,on-n2,moved,just-started web=2-replicas | 1004
        web=job,run-active task=removed,slot2,of-earlier-run | 1020
        web=0-replicas task=one-off,pending,just-started            | 1059
        n1=drained n2 task2=slot2,on-n2,moved,running-since-3s-ago task3=slot3,on-n2,moved,just-started web=3-replicas
            | 1002
        web=job,run-active task=removed,slot2,of-earlier-run,changed-70s-ago | never
    """
    check(table, wake_time)


def test_an_unreachable_or_returned_node_is_waited_for():
    table = """
        n1=down                                                      | 1005
        n1=down,replaceable-in-100s                    | 1100
        n1=restarting                                                | never
        task=presumed-lost n1=back-10s-ago                              | 1020
        task=presumed-lost n1=since-1s-ago,description.engine.version:'0.1.0' | 1004
        task=returned n1=since-now                   | never
        task=returned task2=on-n2 n2=unknown                            | 1000.25
        task=returned task2=starting web=2-replicas n1=flapping,back-10s-ago   | 1020
        task=returned task2=status.state:TASK_STATE_ASSIGNED web=2-replicas n1=flapping,back-10s-ago | 1020
        task=returned task2=unready web=2-replicas n1=flapping,back-10s-ago  | never
    """
    check(table, wake_time)


def test_a_planned_stop_waits_for_another_slot():
    table = """
        web=2-replicas n1=drained n2 task2=slot2,on-n2,starting                            | 1550
        web=2-replicas n1=drained n2 task2=slot2,on-n2,starting,delay-ends-10s-ago     | 1590
        web=2-replicas,parallelism-1,update-delay-200s n1=drained n2 task2=slot2,on-n2,moved | 1100
        web=2-replicas,volume-per-slot task=evicted n2=unknown task2=slot2,on-n2               | 1001
        web=2-replicas,volume-per-slot task=evicted n2=back-10s-ago task2=slot2,on-n2             | 1020
    """
    check(table, wake_time)


def test_the_deadline_of_an_update_counts_from_its_last_progress():
    table = """
        web=updating task=pending                                       | 1500
        web=updating,health-check task=pending                               | 1540
        web=updating,resumed-10s-ago task=pending  | 1590
        web=updating task=starting                                      | 1550
        web=updating task=starting,released_at.seconds:970              | 1570
        web=updating task=starting,formerly-on-n1                  | 1500
        web=updating task=starting,status.container.started_at.seconds:920 | 1550
        web=updating task=waits-for-ports,ports-closed,reported-1s-ago,status.container.started_at.seconds:920
            | 1569
        web=updating task=ports-closed,formerly-on-n1,unchanged-since-90s-ago              | 1510
        web=updating task=ports-closed,released_at.seconds:970                | 1570
        web=updating task=starting n1=unknown                           | 1001
        web=updating task=just-started                                         | 1004
        web=updating                                                    | 1505
        web=updating,deadline-900s                   | 1805
        web=updating task=old,stopped task2=held,replaces-task,unchanged-since-90s-ago | 1550
        web=updating task=old,stopped,unchanged-since-90s-ago task2=held,replaces-task,pending,just-started | 1599
        web=updating task=old,stopped task2=starting,replaces-task,unchanged-since-90s-ago    | 1510
        web=updating task=old task2=held,standby,replaces-task,unchanged-since-90s-ago,preparing | 1510
        web=updating task=proven,stopped task2=starting                 | 1500
        web=updating,volume task=starting n1=has-data home=of-web,arrived-1s-ago,move.since.seconds:1 | 1550
        web=updating,no-restart task=presumed-lost n1=down              | 1550
        web=updating,never-lost task=old n1=down                        | 1595
        web=updating task=old n1=restarting                             | 1400
        web=updating,2-replicas task=old n1=restarting task2=old,slot2,on-n2 n2   | never
        web=updating,2-replicas task=old,starting n1=restarting task2=old,slot2,on-n2 n2 | 1400
        web=updating,needs-db-started task=old db                               | 1400
        web=updating,needs-db-completed task=old db=job db-task=starting         | 1550
        web=updating,2-replicas task=old,failed,told-to-stop task2=slot2,waits-for-ports task3=old,waits-for-ports
            | 1010
        web=updating,2-replicas task=old,starting task2=slot2,starting,has-process,just-started | 1004
        web=updating,2-replicas,parallelism-1,update-delay-70s task=old,waits-for-ports task2=slot2,waits-for-ports
            | 1020
        web=updating,no-restart,resumed-10s-ago task=presumed-lost n1=down   | 1590
        web=updating,resumed-10s-ago                   | 1590
        web=updating n1=unknown                                             | 1001
        web=updating,monitor-0s n1=unknown                      | 1001
        web=updating task=in-restart-delay,replaces:'pruned',delay-ends-in-1000s | 2000
        web=updating task=old,told-to-stop,grace-period-30s,volume task2=held,replaces-task    | 1640
        web=updating,spec.depends_on.service:'removed',needs-db-started task=old db | 1400
        web=updating,needs-db-completed task=old db=job db-task=starting db-task2=slot2,starting,unchanged-since-90s-ago
            | 1550
        web=updating,update-delay-5s task=just-started,running-since-5s-ago | 1001
        web=updating,update-delay-2s task=just-started,running-since-3s-ago | 1002
        web=updating,spec.update:{delay:{seconds:5};monitor:{}} task=running-since-5s-ago | never
    """
    check(table, wake_time)


def test_each_stage_of_a_gate_has_a_deadline():
    table = """
        web=release-stage,updating task=old task2=release-command,running-since-50s-ago | 1250
        web=release-stage,updating task=old task2=release-command,starting                  | 1500
        web=release-stage,updating task=old task2=release-command,told-to-stop,of-other-attempt   | 1500
        web=release-stage,updating,needs-db-started task=old db                             | 1400
        web=canary-stage,updating task=old task2=canary,pending                     | 1505
        web=canary-stage,updating task=old task2=canary,starting n1=back-10s-ago       | 1505
        web=canary-stage,updating,stage-began-10s-ago task=old task2=canary,starting | 1595
        web=canary-stage,updating task=old task2=canary,waits-for-ports                     | never
        web=canary-stage,updating task=old task2=canary n1=unknown                  | 1001
        web=canary-stage,updating task=old task2=canary,on-trial,running-since-50s-ago | 1505
        web=canary-stage,updating task=old
            task2=canary,on-trial,running-since-50s-ago,listen-timed-out | 1555
        web=canary-stage,updating task=old task2=canary                             | 1060
        web=canary-stage,counting-since-100s-ago,updating task=old task2=canary                    | 1560
        web=canary-stage,counting-since-100s-ago,updating,resumed-10s-ago task=old task2=canary | 1590
        web=canary-stage,updating,stage-began-10s-ago task=old task2=canary,on-trial,listen-timed-out
            | 1595
    """
    check(table, wake_time)


def test_a_new_leader_gives_the_nodes_time_to_report():
    def after_election(case):
        case.world.leads_since, case.world.found_by = 999, 1029
        return wake_time(case)

    table = """
        n1=down                                            | 1029
        n1=down,since-1s-ago                   | 1005
        n1=down,replaceable-in-100s          | 1100
        n1=down task=told-to-stop task2=held,on-n2 n2             | 1029
        n1=down task=told-to-stop task2=held,on-n2 n2 web=lost-after-9s | never
        web=updating task=confirmed                        | 1001
        web=updating,monitor-0s                | never
        web=updating,deadline-10s task=starting          | 1014
        n2 task2=moved,replaces-task,on-trial,on-n2,confirmed     | 1001
    """
    check(table, after_election)


def test_waits_begin_anew_if_the_time_that_has_passed_is_unknown():
    def after_restart(case):
        case.tables.waits_restart_at = 998
        return wake_time(case)

    table = """
        n1=down                                            | 1013
        n1=down,replaceable-in-100s          | 1100
        n1=down task=told-to-stop task2=held,on-n2 n2             | 1005
        task=told-to-stop task2=held                           | 1068
        web=0-replicas task=one-off,pending                      | 1058
        web=updating task=confirmed                        | 1003
        web=updating task=starting                         | 1598
        web=canary-stage,counting-since-100s-ago,updating task=old task2=canary | 1058
        web=updating,needs-db-started task=old db                                   | 1598
        web=release-stage,updating,needs-db-started task=old db                           | 1598
        web=release-stage,updating task=old task2=release-command                         | 1298
        web=release-stage,updating task=old task2=release-command,told-to-stop,of-other-attempt | 1898
        web=canary-stage,updating task=old task2=canary,pending                   | 1603
        web=updating task=old task2=needs-room-of-task,standby,just-started n1=prefetches  | 1598
        web=job,run-active task=removed,slot2,of-earlier-run               | 1068
    """
    check(table, after_restart)


def test_a_job_that_waits_for_another_job_shares_its_progress():
    case = Situation("web=updating,needs-db-completed task=old db=job,waits-for-seed")
    case.db.spec.depends_on.add(service="seed", condition="CONDITION_COMPLETED")
    case.tables.service("seed")
    case.tables.task(1, READY, service="seed")
    assert wake_time(case) == "1550"
    case.db.waits_for = ""
    assert wake_time(case) == "1400"
