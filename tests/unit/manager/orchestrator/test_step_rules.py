"""Which tasks the next decision creates, starts and stops, as tables of situations."""

from tests.unit.manager.orchestrator.situations import Situation, check


def test_a_global_service_has_a_task_on_each_node_that_takes_it():
    table = """
        web=global task=held n1=paused                 | task RUNNING
        web=global task=failed n1=paused               |
        web=global task=held,on-trial n1=paused        |
        web=global task=presumed-lost n1=back-10s-ago     |
        web=global task=old                            | create new
        web=global task=old,failed                     | create old, task SHUTDOWN
        web=global,release-stage,update-paused task=old n2          | create old
        web=global,release-stage,update-paused task=old,missing-secret n2   |
        web=global,release-stage,update-paused task=old,needs-n1 n2 |
        web=global n1=down                             | task SHUTDOWN aside
        web=global,never-lost n1=down                  |
        web=global n1=drained                          | task SHUTDOWN
        web=global task=none n1=drained                           |
        web=global task=starting n1=drained task2=starting,on-n2 n2  | task SHUTDOWN
        web=global task=old n1=paused                             |
        web=global,needs-n2                                       | task SHUTDOWN
        web=global,needs-n2,update-failed task=old                       | task SHUTDOWN
        web=global task=stopped                                   | create new
        web=global n1=drained task2=on-trial task3=starting,on-n2 n2 | task2 SHUTDOWN
        web=global n1=restarting,drained task2=starting,on-n2 n2     | task SHUTDOWN
    """
    check(table, Situation.task_writes)


def test_a_job_runs_until_it_is_complete():
    table = """
        web=job task=of-earlier-run             | task REMOVE
        web=job task=complete,told-to-stop task2           | task2 SHUTDOWN
        web=job task=complete                          |
        web=job task=stopped                           | create new
        web=job task=failed,told-to-stop task2             |
        web=job task=starting n1=drained               |
        web=global-job task=of-earlier-run      | task REMOVE
        web=global-job task=complete                   |
        web=global-job task=failed                     | create new, task SHUTDOWN
        web=global-job task=stopped                    | create new
        web=global-job task=none n1=paused             |
        web=global-job,needs-n2 task=none              |
        web=global-job task=held n1=drained            | task SHUTDOWN
        web=global-job task=presumed-lost n1=back-10s-ago |
        web=job,run-active task=failed task2=slot2,removed   | create new, task SHUTDOWN
        web=global-job n1=none                         | task REMOVE
        web=global-job task=complete,told-to-stop          |
        web=job,no-restart task=failed,told-to-stop        |
        web=job,no-restart,spec.replicated_job:{total_completions:3;max_concurrent:1} task=failed,told-to-stop
            | create new
        web=job,3-completions task2=slot2 | create new
        web=job,spec.replicated_job:{total_completions:3;max_concurrent:1} task2=slot2 |
        web=job,run-active,schedule_status.history.started_at:{} task=stopped,of-earlier-run | create new
        web=job task=of-earlier-run,complete | task REMOVE, create new
        web=job,2-completions task=complete,told-to-stop task2 | task2 SHUTDOWN, create new
        web=global-job task=complete n1=drained     |
        web=global-job task=none n1=down            |
    """
    check(table, Situation.task_writes)


def test_a_held_service_gets_no_tasks():
    table = """
        web=asleep                                    | task SHUTDOWN (* the service sleeps)
        web=stopped                                   | task SHUTDOWN (the service was stopped)
        web=stopped,updating                          | web (update ended: *)
        web=stopped,rolling-back                      | web (rollback completed)
        web=needs-db-started db task=none                     | web
        web=needs-db-started,updating db task=none            | web (update ended: *)
        web=needs-db-started db                               |
        web=needs-db-started,job,scheduled db task=none       |
        web=recovery_hold.reason:'data' task=failed   | web
        web=recovery_hold.reason:'data',job,scheduled | task REMOVE, web
        web=needs-db-started,waits-for-db db db-task                     | web
        web=job,scales-by-cpu task=in-restart-delay          |
        web=recovery_hold.reason:'data',waits-for-data task=none |
    """
    check(table, Situation.writes)


def test_an_ended_task_is_replaced_unless_another_takes_over():
    table = """
        task=failed task2=starting                            | task SHUTDOWN
        task=failed task2=starting,old                        | create new, task SHUTDOWN
        task=failed task2=unschedulable                       | create new, task SHUTDOWN
        task=failed task2=prepared-move,unschedulable                  | task SHUTDOWN
        task=failed task2=unschedulable,moved                 | create new, task SHUTDOWN
        task=failed task2=unschedulable,replaces-task             | create new, task SHUTDOWN
        task=failed task2=in-restart-delay,failed                      | create new, task SHUTDOWN
        task=failed,old,missing-secret web=release-stage,update-paused             |
        task=none web=release-stage,update-paused                          |
        task=lost,after-1-restarts web=max-1-restart         | create new, task SHUTDOWN
        task=evicted                                          | create new, task SHUTDOWN
        task=held,standby                                     | task RUNNING
        task=held task2=told-to-stop,on-n2 n2=down                   |
        task=held task2=presumed-lost,on-n2 n2=down              | task RUNNING
        n1=down                                               |
        n1=down task=held                                     | create new, task SHUTDOWN
        n1=down web=spec.lost_after.duration:{}               | create new, task SHUTDOWN aside
        n1=down task2=on-n2 n2                                   | task SHUTDOWN
        n1=restarting task=old                                |
        n1=drained,has-data n2 web=volume home=of-web         |
        task2=starting                                        | task2 SHUTDOWN
        task2=stopped,slot2                                   | task2 REMOVE
        task2=slot2,on-n2 n2 web=volume home=of-web,on-n2 | task REMOVE
        task2=slot2 task=old                                  | task REMOVE
        task2=slot2 task3=slot3                              | task3 REMOVE, task2 REMOVE
        web=no-restart task=failed,removed                    | create new
        task=failed task2=just-started,crash-looping                       | create new, task SHUTDOWN
        task=failed task2=crash-looping,running-since-10s-ago   | task SHUTDOWN
        task=starting,on-n2 task2=slot2 n2 web=volume home=of-web,on-n2 |
        task=moved task2=slot2 web=parallelism-1,update-delay-200s | task2 REMOVE
        task2=slot2,on-n2 n2 web=volume home=of-web              | task2 REMOVE
        task=told-to-stop n1=down web=lost-after-10s task2=held,on-n2 n2 | task2 RUNNING
        n1=down web=lost-after-10s       | create new, task SHUTDOWN aside
        web=2-replicas,no-restart n1=drained task=starting task2=slot2,on-n2,starting n2 | task SHUTDOWN
    """
    check(table, Situation.task_writes)


def test_an_update_begins_a_slot_in_its_turn():
    table = """
        web=updating,2-replicas task=old task2=slot2,proven                     | create new
        web=updating,2-replicas task=old task2=slot2,just-started                      |
        web=updating,2-replicas,completed-before task=old task2=slot2,just-started             | create new
        web=updating,2-replicas task=old task2=slot2,just-started,created-300s-ago,replaces-task    |
        web=updating,2-replicas task=old task2=slot2,just-started,created-300s-ago              | create new
        web=updating,2-replicas task=old task2=slot2,just-started,created-300s-ago,replaces-task,moved | create new
        web=rolling-back,2-replicas task=old task2=slot2,just-started,created-300s-ago,replaces-task | create new
        web=updating,2-replicas task=old task2=slot2,just-started,older-spec-version               |
        web=updating,3-replicas task=old task2=slot2,proven task3=slot3,just-started | create new
        web=updating,2-replicas,parallelism-1,update-delay-200s task=old task2=slot2,proven |
        web=updating,2-replicas task=old,unready task2=slot2,starting         |
        web=update-paused task=old                                              |
        web=updating,needs-db-started db task=old                                |
        web=rolling-back,needs-db-started db task=old                            | create new
        web=updating task=old cluster=feature-level-1                    | create new, task SHUTDOWN
        web=updating,2-replicas task=old task2=slot2,created-300s-ago,replaces-task,running-since-300s-ago | create new
        web=updating,2-replicas task=old task2=slot2,just-started,created-300s-ago,replaces-task task3=slot2,stopped |
        web=updating,2-replicas task=old task2=slot2,just-started,created-200s-ago |
        web=updating,2-replicas task=old task2=slot2,old,failed                 | create old, task2 SHUTDOWN
        web=updating,2-replicas task=old,unready task2=slot2,old,failed       | create old, task2 SHUTDOWN
        web=updating,2-replicas task=old,unready task2=slot2,old,unready    | create new
        web=updating,2-replicas task=old,unready                              | create new
        web=updating,3-replicas,restart-on-failure task=old task2=slot2,exited-after-1s,told-to-stop
            task3=slot3,just-started |
        web=updating,3-replicas,parallelism-2 task=old task2=slot2,proven task3=slot3,just-started |
        web=updating,2-replicas,continues-on-failure,deadline-10s task=old task2=slot2,starting | create new
    """
    check(table, Situation.task_writes)


def test_an_old_task_stops_when_the_new_one_may_take_over():
    table = """
        web=updating task=old task2=held,standby                         | task SHUTDOWN
        web=updating,start-first task=old task2=held,standby             | task SHUTDOWN
        web=updating task=old task2=starting                             | task SHUTDOWN
        web=updating,start-first task=old task2=starting,on-trial        |
        web=updating,start-first task=old task2=on-trial                 |
        web=updating,start-first task=old task2=on-trial,confirmed       | task SHUTDOWN
        web=updating,start-first task=old task2=on-trial,confirmed,on-n2 n2=unknown |
        web=updating,start-first task=old task2=on-trial,confirmed,ports-closed |
        web=updating,start-first task=old task2=on-trial,status.container.healthy:true | task SHUTDOWN
        web=rolling-back,spec.rollback.order:ORDER_START_FIRST task=old task2=created-300s-ago | task SHUTDOWN
        web=updating,start-first task=old,in-restart-delay task2=starting         | task SHUTDOWN
        web=updating task=old,in-restart-delay task2=pending                      |
        web=updating,start-first task=old task2=needs-room-of-task               | task SHUTDOWN
        web=updating,start-first task=old task2=needs-room-of-task,room_after:'other' |
        web=updating,start-first task=old task2=needs-room-of-task task3=old,told-to-stop |
        web=updating,start-first,2-replicas task=old task2=needs-room-of-task task3=slot2,starting |
        web=updating,start-first,continues-on-failure task=old task2=failed,told-to-stop task3=starting | task SHUTDOWN
        web=updating,start-first,continues-on-failure task=old task2=failed,told-to-stop,running-since-1s-ago
            task3=starting |
        web=updating,continues-on-failure task=old task2=failed,told-to-stop            |
        web=updating,continues-on-failure task=old task2=failed,told-to-stop task3=needs-room-of-task |
        web=updating,continues-on-failure,deadline-10s task=old task2=starting    |
        web=update-failed task=old task2=unschedulable                          | task2 SHUTDOWN
        web=update-failed task=old task2=starting                               |
        web=update-failed task=old,unschedulable task2                          |
        web=update-failed task=unschedulable                                    |
        web=updating,start-first,2-replicas task=old task2=on-trial,confirmed task3=slot2,starting | task SHUTDOWN
        web=updating,start-first,2-replicas,parallelism-2 task=old task2=needs-room-of-task task3=slot2,starting |
        web=updating,start-first,continues-on-failure task=old task2=rejected,told-to-stop task3=starting
            | task SHUTDOWN
        web=updating,start-first task=old,pending task2=starting         | task SHUTDOWN
        web=updating,2-replicas n1=prefetches task=old,starting task2=held,standby task3=old,slot2 | task SHUTDOWN
        web=updating,2-replicas n1=prefetches task=old,starting task2 task3=old,slot2 | task SHUTDOWN
        web=updating,start-first task=old task2=moved,replaces-task                |
        web=updating,start-first,continues-on-failure task=old task2=rejected,told-to-stop task3=preparing |
        web=updating,start-first,2-replicas,parallelism-2 task=old task2=needs-room-of-task task3=slot2,old | create new
        web=updating task=old task2=old,starting                               | create new, task2 SHUTDOWN
        web=updating,no-restart task=old,failed,told-to-stop                       | create new
        web=update-paused task=old task2=held,standby                                 | task SHUTDOWN
    """
    check(table, Situation.task_writes)


def test_a_move_goes_on_in_the_order_of_its_service():
    table = """
        n2 task2=moved,replaces-task,on-trial,on-n2,confirmed                   | task SHUTDOWN
        n2 task2=moved,replaces-task,on-trial,on-n2                             |
        n2 task2=prepared-move,needs-room-of-task,on-trial                                | task SHUTDOWN
        n2 task2=prepared-move,on-n2 task3=slot2,starting web=2-replicas                    |
        n2 task2=prepared-move,on-n2 task3=slot2,moved,just-started web=2-replicas                 |
        n2 n1=drained task=moved,just-started                                   | create new
        n2 n1=drained task=old,missing-secret web=release-stage,update-paused                 |
        n2 n1=drained task=old task2=starting,on-n2 web=release-stage,update-paused      | task2 SHUTDOWN
        n2 n1=drained task=old task2=starting,on-n2 web=updating,start-first |
        n2 n1=drained task=moved,just-started task2=slot2,moved,just-started web=2-replicas    | create new
        n2 task2=prepared-move,on-n2,preparing web=update-failed                             |
        n1=drained n2=drained task2=prepared-move,on-n2,delay-ends-in-1s web=start-first | create new, task2 SHUTDOWN
        n2 task=moved,just-started task2=prepared-move,on-n2 task3=slot2 web=2-replicas | task SHUTDOWN
        n2 n1=restarting task=evicted task2=slot2,on-n2,moved,just-started web=2-replicas,start-first,parallelism-1
            | create new
        n2 task=failed task2=prepared-move,on-n2,on-trial                                       | task SHUTDOWN
        n2 n1=left task2=prepared-move,on-n2,preparing                                          | task SHUTDOWN
    """
    check(table, Situation.task_writes)


def test_a_canary_runs_only_during_its_attempt():
    table = """
        web=canary-stage,updating task=old                             | create new
        web=canary-stage,updating                                      |
        web=canary-stage,updating task2=old,stopped                    |
        web=canary-stage,update-failed task=old                               |
        web=canary-stage,updating task=old task2=canary                |
        web=canary-stage,updating task=old task2=canary,told-to-stop       | create new
        web=canary-stage,updating task=old task2=canary,of-other-attempt | create new, task2 REMOVE
        web=canary-stage,updating task=old task2=canary,old            | create new, task2 SHUTDOWN
        web=canary-stage,update-failed task=old task2=canary                  | task2 SHUTDOWN
        web=gate:{} task2=canary                                 | task2 REMOVE
        web=canary-stage,updating task=old task2=canary task3=canary |
        web=canary-stage,updating task2=canary,old                   | task2 REMOVE
        web=canary-stage,updating task=old,stopped                   | create old, create new
    """
    check(table, Situation.task_writes)


def excluding_n1(case: Situation) -> str:
    case.web.spec.task.placement.constraints.append("node.id!=n1")
    return case.task_writes()


def test_a_global_update_leaves_the_excluded_nodes_last():
    table = """
        web=global,updating n2 task=old task2=on-n2,proven         | task SHUTDOWN
        web=global,updating,completed-before n2 task=old task2=on-n2,just-started |
        web=global,updating n2 task=old task2=on-n2,old            | create new
        web=global,update-paused n2 task=old task2=on-n2,proven           |
        web=global,updating task=old                            |
        web=global,updating,parallelism-1,update-delay-60s n2 task=old task2=on-n2,proven task3=removed-from-n3 |
        web=global,updating,parallelism-1,update-delay-50s n2 task=old task2=on-n2,proven task3=removed-from-n3
            | task SHUTDOWN
        web=global,updating n2 task=old,failed task2=on-n2,proven  | create old, task SHUTDOWN
        web=global,updating,parallelism-1,update-delay-60s n2 task=old task2=on-n2,proven task3=removed-from-n3,on-n2
            | task SHUTDOWN
        web=global,updating,parallelism-1,update-delay-60s n2 task=old task2=on-n2,proven
            task3=removed-from-n3,changed-201s-ago | task SHUTDOWN
        web=global,updating,parallelism-1,update-delay-60s n2 task=old task2=on-n2,proven
            task3=removed-from-n3,changed-200s-ago |
        web=global,updating,parallelism-1,update-delay-60s n2 task=old task2=on-n2,proven
            task3=removed-from-n3,interrupted:false | task SHUTDOWN
        web=global,updating,continues-on-failure,no-restart n2 task=old task2=on-n2,failed,told-to-stop |
        web=global,updating,start-first n2 task=old task2=on-n2,old              | create new
    """
    check(table, excluding_n1)
