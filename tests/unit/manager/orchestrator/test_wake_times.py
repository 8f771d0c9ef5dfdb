"""When the orchestrator decides again without an event. A missed time stalls a service, and an early one fails it.

A result is the time of the next decision. Unless a row says otherwise, a task was created and began to run 100s ago and
last reported 50s ago, and an update began 200s ago. So a deadline of 600s from a task's creation ends `in 500s`.
"""

from flota.manager.orchestrator.service_decision import decide
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.tables import READY
from tests.unit.manager.orchestrator.traits import NOW, time_in_words


def wake_time(case: Situation) -> str:
    # A new message would restart the deadlines.
    case.update_message()
    return time_in_words(decide("web", case.world).wake_at)


def test_a_replacement_waits_for_its_delay_and_its_predecessor():
    table = """
        # A settled service needs no timer. A task that needs two writes, here to stop and to be measured, gets the
        # second at once.
        task                          | never
        task=failed web=scales-by-cpu | now

        # A replacement waits for the grace period (normally 10s) plus 60s, from the request to stop 50s ago or from the
        # node's return.
        task=told-to-stop task2=held                    | in 20s
        task=told-to-stop task2=held n1=back-10s-ago    | in 60s
        task=told-to-stop,grace-period-30.5s task2=held | in 40.5s

        # A scheduled run waits for a task of the earlier run until 70s after the request to stop: the grace period plus
        # 60s.
        web=job,run-active task=removed,slot2,of-earlier-run                 | in 20s
        web=job,run-active task=removed,slot2,of-earlier-run,changed-70s-ago | never

        # A move that has failed is retried when its restart delay ends.
        n1=drained n2 task2=prepared-move,on-n2,failed,delay-ends-in-1s | in 1s

        # A drain goes on when the first moved task has run for the monitor time of 5s.
        n1=drained n2 task2=slot2,on-n2,moved,just-started web=2-replicas | in 4s
        n1=drained n2 task2=slot2,on-n2,moved,running-since-3s-ago task3=slot3,on-n2,moved,just-started web=3-replicas
            | in 2s

        # A one-off task waits for a node until 60s after its creation.
        web=0-replicas task=one-off,pending,just-started | in 59s
    """
    check(table, wake_time)


def test_an_unreachable_or_returned_node_is_waited_for():
    table = """
        # A single replica is replaced 15s after its node was last heard (10s ago), if the node is down and sets no
        # later time.
        n1=down                     | in 5s
        n1=down,replaceable-in-100s | in 100s
        n1=restarting               | never

        # A node that is back has 30s to confirm a presumed-lost task.
        task=presumed-lost n1=back-10s-ago           | in 20s
        task=returned n1=back-now                    | never

        # The choice between a returned task and its replacement is retried every 0.25s while the replacement's node is
        # in doubt.
        task=returned task2=on-n2 n2=unknown | in 0.25s

        # After a flapping node's return, a replacement gets 30s to start. One that runs but is unready gets no time.
        task=returned task2=starting web=2-replicas n1=flapping,back-10s-ago | in 20s
        task=returned task2=assigned web=2-replicas n1=flapping,back-10s-ago | in 20s
        task=returned task2=unready web=2-replicas n1=flapping,back-10s-ago  | never
    """
    check(table, wake_time)


def test_a_planned_stop_waits_for_another_slot():
    table = """
        # A drain waits for a starting replica for 600s, from its report 50s ago or from the end of its restart delay.
        web=2-replicas n1=drained n2 task2=slot2,on-n2,starting                    | in 550s
        web=2-replicas n1=drained n2 task2=slot2,on-n2,starting,delay-ends-10s-ago | in 590s

        # The next move waits for the update delay, from the start of the moved task 100s ago.
        web=2-replicas,parallelism-1,update-delay-200s n1=drained n2 task2=slot2,on-n2,moved | in 100s

        # An eviction checks another member of the quorum every second while its node is in doubt, and waits until 30s
        # after the node's return.
        web=2-replicas,volume-per-slot task=evicted n2=unknown task2=slot2,on-n2      | in 1s
        web=2-replicas,volume-per-slot task=evicted n2=back-10s-ago task2=slot2,on-n2 | in 20s
    """
    check(table, wake_time)


def test_the_deadline_of_an_update_counts_from_its_last_progress():
    table = """
        # A task without a node has 600s from its creation 100s ago, plus the 40s start period of a health check.
        web=updating task=pending              | in 500s
        web=updating,health-check task=pending | in 540s

        # A starting task has 600s from its report 50s ago. If the update has stopped its predecessor, they count from
        # its creation 100s ago.
        web=updating task=starting                | in 550s
        web=updating task=starting,formerly-on-n1 | in 500s

        # The 600s begin anew when the task stops waiting for another task.
        web=updating task=starting,released-30s-ago     | in 570s
        web=updating task=ports-closed,released-30s-ago | in 570s

        # The 600s begin anew when the update is resumed, whatever it waits for.
        web=updating,resumed-10s-ago task=pending                          | in 590s
        web=updating,no-restart,resumed-10s-ago task=presumed-lost n1=down | in 590s
        web=updating,resumed-10s-ago                                       | in 590s

        # The 600s count from the program's launch only for a task that waits for ports. Otherwise they count from its
        # report 50s ago.
        web=updating task=waits-for-ports,ports-closed,reported-1s-ago,launched-30s-before-report | in 569s
        web=updating task=starting,launched-30s-before-report                                     | in 550s

        # A running task that closes its ports has 600s from that report.
        web=updating task=ports-closed,formerly-on-n1,unchanged-since-90s-ago | in 510s

        # A new task is checked every second while its node is in doubt.
        web=updating task=starting n1=unknown | in 1s
        web=updating n1=unknown               | in 1s
        web=updating,monitor-0s n1=unknown    | in 1s

        # A new task is monitored for 5s, or for 1s more than a delay that is at least as long. A monitor time of 0s
        # stays 0s.
        web=updating task=just-started                                      | in 4s
        web=updating,update-delay-2s task=just-started,running-since-3s-ago | in 2s
        web=updating,update-delay-5s task=just-started,running-since-5s-ago | in 1s
        web=updating,update-delay-5s,monitor-0s task=running-since-5s-ago   | never

        # The node has the deadline (normally 600s) to confirm a task, from the end of the monitor time 95s ago.
        web=updating               | in 505s
        web=updating,deadline-900s | in 805s

        # A held replacement has 600s from its predecessor's stop (normally 50s ago), or from its own creation if that
        # is later.
        web=updating task=old,stopped task2=held,replaces-task,unchanged-since-90s-ago                      | in 550s
        web=updating task=old,stopped,unchanged-since-90s-ago task2=held,replaces-task,pending,just-started | in 599s

        # While the predecessor is stopping, since 50s ago, its grace period and 60s are added to the 600s.
        web=updating task=old,told-to-stop,grace-period-30s,volume task2=held,replaces-task | in 640s

        # A replacement that is starting or on standby waits for no stop, so its 600s count from its own report.
        web=updating task=old,stopped task2=starting,replaces-task,unchanged-since-90s-ago       | in 510s
        web=updating task=old task2=held,standby,replaces-task,unchanged-since-90s-ago,preparing | in 510s

        # No deadline runs during a restart delay, even if the predecessor is no longer stored.
        web=updating task=in-restart-delay,replaces-pruned-task,delay-ends-in-1000s | in 1000s

        # In a slot that has passed, the update waits for a later task until 600s after its creation 100s ago.
        web=updating task=proven,stopped task2=starting | in 500s

        # A volume that arrived before the task's report 50s ago does not change its 600s.
        web=updating,volume task=starting n1=has-data home=of-web,arrived-long-ago | in 550s

        # A new task that cannot be replaced has 600s to return, from when it was presumed lost 50s ago.
        web=updating,no-restart task=presumed-lost n1=down | in 550s

        # An old task's unreachable node has 600s, from when it went down 5s ago, or else from the update's start 200s
        # ago.
        web=updating,never-lost task=old n1=down | in 595s
        web=updating task=old n1=restarting      | in 400s

        # An unreachable node sets no deadline while other slots can go on. If its task is not ready, it blocks them,
        # for 600s from the update's start 200s ago.
        web=updating,2-replicas task=old n1=restarting task2=old,slot2,on-n2 n2          | never
        web=updating,2-replicas task=old,starting n1=restarting task2=old,slot2,on-n2 n2 | in 400s

        # An update waits for a dependency for 600s from its start 200s ago. A dependency that was removed changes
        # nothing.
        web=updating,needs-db-started task=old db                       | in 400s
        web=updating,needs-removed-service,needs-db-started task=old db | in 400s

        # An update waits for a job for 600s from the newest report of the job's tasks, 50s ago.
        web=updating,needs-db-completed task=old db=job db-task=starting | in 550s
        web=updating,needs-db-completed task=old db=job db-task=starting db-task2=slot2,starting,unchanged-since-90s-ago
            | in 550s

        # A slot that failed 50s ago has 60s to recover, before it is updated as a peer for the waiting task2.
        web=updating,2-replicas task=old,failed,told-to-stop task2=slot2,waits-for-ports task3=old,waits-for-ports
            | in 10s

        # A slot that is down is updated as a peer for task2 after the monitor time of 5s or the update delay, from the
        # launch of task2 (normally 50s ago).
        web=updating,2-replicas task=old,starting task2=slot2,starting,has-process,just-started | in 4s
        web=updating,2-replicas,parallelism-1,update-delay-70s task=old,waits-for-ports task2=slot2,waits-for-ports
            | in 20s
    """
    check(table, wake_time)


def test_each_stage_of_a_gate_has_a_deadline():
    table = """
        # A release command has 300s to run, and 600s to start from its creation 100s ago.
        web=release-stage,updating task=old task2=release-command,running-since-50s-ago | in 250s
        web=release-stage,updating task=old task2=release-command,starting              | in 500s

        # The command of an earlier attempt has 900s to start and end, from the stage's start 400s ago.
        web=release-stage,updating task=old task2=release-command,told-to-stop,of-other-attempt | in 500s

        # A release command waits for a dependency for 600s from the update's start 200s ago.
        web=release-stage,updating,needs-db-started task=old db | in 400s

        # A canary has 605s (deadline plus monitor time) from its creation 100s ago, or from a later start of the stage.
        # Its node's return adds nothing.
        web=canary-stage,updating task=old task2=canary,pending                      | in 505s
        web=canary-stage,updating task=old task2=canary,starting n1=back-10s-ago     | in 505s
        web=canary-stage,updating,stage-began-10s-ago task=old task2=canary,starting | in 595s

        # A canary that waits for guessed ports has no deadline, because its worker ends that wait.
        web=canary-stage,updating task=old task2=canary,waits-for-ports | never

        # Only if its wait for ports timed out do a canary's 605s count from when it began to run, unless the stage
        # began later.
        web=canary-stage,updating task=old task2=canary,on-trial,running-since-50s-ago                  | in 505s
        web=canary-stage,updating task=old task2=canary,on-trial,running-since-50s-ago,listen-timed-out | in 555s
        web=canary-stage,updating,stage-began-10s-ago task=old task2=canary,on-trial,listen-timed-out   | in 595s

        # A canary is checked every second while its node is in doubt.
        web=canary-stage,updating task=old task2=canary n1=unknown | in 1s

        # A step lasts for its 60s from when the canary is ready.
        web=canary-stage,updating task=old task2=canary | in 60s

        # The node has 600s to confirm the canary, from the step's end 40s ago or from a later resume.
        web=canary-stage,counting-since-100s-ago,updating task=old task2=canary                 | in 560s
        web=canary-stage,counting-since-100s-ago,updating,resumed-10s-ago task=old task2=canary | in 590s
    """
    check(table, wake_time)


def test_a_new_leader_gives_the_nodes_time_to_report():
    def after_election(case):
        case.world.leads_since = NOW - 1
        case.world.found_by = NOW + 29
        return wake_time(case)

    table = """
        # A node that went down before the election gets at least the 29s that are left to find the leader. Otherwise it
        # has the usual 15s since it was heard.
        n1=down                     | in 29s
        n1=down,replaceable-in-100s | in 100s
        n1=down,since-1s-ago        | in 5s

        # A replacement also waits those 29s for a stopping task, unless that already counted as lost at the election 1s
        # ago.
        n1=down task=told-to-stop task2=held,on-n2 n2                   | in 29s
        n1=down task=told-to-stop task2=held,on-n2 n2 web=lost-after-9s | never

        # An update or a move trusts a monitored task only 2s after the election 1s ago, so that a crash can be
        # reported.
        web=updating task=confirmed                           | in 1s
        n2 task2=moved,replaces-task,on-trial,on-n2,confirmed | in 1s
        web=updating,monitor-0s                               | never

        # No deadline ends until 15s after the election 1s ago.
        web=updating,deadline-10s task=starting | in 14s
    """
    check(table, after_election)


def test_waits_begin_anew_if_the_time_that_has_passed_is_unknown():
    def after_restart(case):
        case.tables.waits_restart_at = NOW - 2
        return wake_time(case)

    table = """
        # The 15s for an unreachable node began anew 2s ago, unless the node sets a later time or its task was told to
        # stop.
        n1=down                                       | in 13s
        n1=down,replaceable-in-100s                   | in 100s
        n1=down task=told-to-stop task2=held,on-n2 n2 | in 5s

        # The 70s for a task to stop, which are its grace period of 10s plus 60s, began anew 2s ago.
        task=told-to-stop task2=held                         | in 68s
        web=job,run-active task=removed,slot2,of-earlier-run | in 68s

        # The 60s for a one-off task to find a node began anew 2s ago.
        web=0-replicas task=one-off,pending | in 58s

        # The monitor time of 5s and a canary step of 60s began anew 2s ago.
        web=updating task=confirmed                                             | in 3s
        web=canary-stage,counting-since-100s-ago,updating task=old task2=canary | in 58s

        # An update's 600s for a start, a dependency or an image pull began anew 2s ago.
        web=updating task=starting                                                        | in 598s
        web=updating,needs-db-started task=old db                                         | in 598s
        web=release-stage,updating,needs-db-started task=old db                           | in 598s
        web=updating,prefetching task=old task2=needs-room-of-task,standby,just-started | in 598s

        # A gate's limits began anew 2s ago: 300s for the release command, 900s for an earlier one, and 605s for a
        # canary.
        web=release-stage,updating task=old task2=release-command                               | in 298s
        web=release-stage,updating task=old task2=release-command,told-to-stop,of-other-attempt | in 898s
        web=canary-stage,updating task=old task2=canary,pending                                 | in 603s
    """
    check(table, after_restart)


def test_a_job_that_waits_for_another_job_shares_its_progress():
    case = Situation("web=updating,needs-db-completed task=old db=job,waits-for-seed")
    case.db.spec.depends_on.add(service="seed", condition="CONDITION_COMPLETED")
    case.tables.service("seed")
    case.tables.task(1, READY, service="seed")
    assert wake_time(case) == "in 550s"
    case.db.waits_for = ""
    assert wake_time(case) == "in 400s"
