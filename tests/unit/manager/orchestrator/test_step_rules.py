"""Which tasks the next decision creates, starts and stops, as tables of situations."""

from tests.unit.manager.orchestrator.situations import Situation, check


def test_a_global_service_has_a_task_on_each_node_that_takes_it():
    table = """
        web=global task=held n1=paused                 | task RUNNING
        web=global task=failed n1=paused               |
        web=global task=held,on_trial n1=paused        |
        web=global task=presumed-lost n1=just-back     |
        web=global task=old                            | create new
        web=global task=old,failed                     | create old, task SHUTDOWN
        web=global,release,paused task=old n2          | create old
        web=global,release,paused task=old,secret n2   |
        web=global,release,paused task=old,needs-n1 n2 |
        web=global n1=down                             | task SHUTDOWN aside
        web=global,never-lost n1=down                  |
        web=global n1=drained                          | task SHUTDOWN
        web=global task=none n1=drained                           |
        web=global task=starting n1=drained task2=starting,n2 n2  | task SHUTDOWN
        web=global task=old n1=paused                             |
        web=global,needs-n2                                       | task SHUTDOWN
        web=global,needs-n2,failed task=old                       | task SHUTDOWN
        web=global task=stopped                                   | create new
        web=global n1=drained task2=on_trial task3=starting,n2 n2 | task2 SHUTDOWN
        web=global n1=restarting,drained task2=starting,n2 n2     | task SHUTDOWN
    """
    check(table, Situation.task_writes)


def test_a_job_runs_until_it_is_complete():
    table = """
        web=job task=job_iteration.index:0             | task REMOVE
        web=job task=complete,unwanted task2           | task2 SHUTDOWN
        web=job task=complete                          |
        web=job task=stopped                           | create new
        web=job task=failed,unwanted task2             |
        web=job task=starting n1=drained               |
        web=global-job task=job_iteration.index:0      | task REMOVE
        web=global-job task=complete                   |
        web=global-job task=failed                     | create new, task SHUTDOWN
        web=global-job task=stopped                    | create new
        web=global-job task=none n1=paused             |
        web=global-job,needs-n2 task=none              |
        web=global-job task=held n1=drained            | task SHUTDOWN
        web=global-job task=presumed-lost n1=just-back |
        web=job,runs task=failed task2=slot2,removed   | create new, task SHUTDOWN
        web=global-job n1=none                         | task REMOVE
        web=global-job task=complete,unwanted          |
        web=job,no-restart task=failed,unwanted        |
        web=job,no-restart,spec.replicated_job:{total_completions:3;max_concurrent:1} task=failed,unwanted | create new
        web=job,spec.replicated_job.total_completions:3 task2=slot2 | create new
        web=job,spec.replicated_job:{total_completions:3;max_concurrent:1} task2=slot2 |
        web=job,runs,schedule_status.history.started_at:{} task=stopped,job_iteration.index:0 | create new
        web=job task=job_iteration.index:0,complete | task REMOVE, create new
        web=job,spec.replicated_job.total_completions:2 task=complete,unwanted task2 | task2 SHUTDOWN, create new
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
        web=after-db db task=none                     | web
        web=after-db,updating db task=none            | web (update ended: *)
        web=after-db db                               |
        web=after-db,job,scheduled db task=none       |
        web=recovery_hold.reason:'data' task=failed   | web
        web=recovery_hold.reason:'data',job,scheduled | task REMOVE, web
        web=after-db,waits_for:'db' db db-task                     | web
        web=job,spec.autoscale.target_cpu:50 task=delayed          |
        web=recovery_hold.reason:'data',waits_for:'data' task=none |
    """
    check(table, Situation.writes)


def test_an_ended_task_is_replaced_unless_another_takes_over():
    table = """
        task=failed task2=starting                            | task SHUTDOWN
        task=failed task2=starting,old                        | create new, task SHUTDOWN
        task=failed task2=unschedulable                       | create new, task SHUTDOWN
        task=failed task2=move,unschedulable                  | task SHUTDOWN
        task=failed task2=unschedulable,moves                 | create new, task SHUTDOWN
        task=failed task2=unschedulable,replacing             | create new, task SHUTDOWN
        task=failed task2=delayed,failed                      | create new, task SHUTDOWN
        task=failed,old,secret web=release,paused             |
        task=none web=release,paused                          |
        task=lost,restarts.attempts:1 web=one-attempt         | create new, task SHUTDOWN
        task=evicted                                          | create new, task SHUTDOWN
        task=held,standby                                     | task RUNNING
        task=held task2=unwanted,n2 n2=down                   |
        task=held task2=presumed-lost,n2 n2=down              | task RUNNING
        n1=down                                               |
        n1=down task=held                                     | create new, task SHUTDOWN
        n1=down web=spec.lost_after.duration:{}               | create new, task SHUTDOWN aside
        n1=down task2=n2 n2                                   | task SHUTDOWN
        n1=restarting task=old                                |
        n1=drained,has-data n2 web=volume home=of-web         |
        task2=starting                                        | task2 SHUTDOWN
        task2=stopped,slot2                                   | task2 REMOVE
        task2=slot2,n2 n2 web=volume home=of-web,node_id:'n2' | task REMOVE
        task2=slot2 task=old                                  | task REMOVE
        task2=slot2 task3=slot:3                              | task3 REMOVE, task2 REMOVE
        web=no-restart task=failed,removed                    | create new
        task=failed task2=young,looping                       | create new, task SHUTDOWN
        task=failed task2=looping,running_since.seconds:990   | task SHUTDOWN
        task=starting,n2 task2=slot2 n2 web=volume home=of-web,node_id:'n2' |
        task=moves task2=slot2 web=serial,spec.update.delay.seconds:200 | task2 REMOVE
        task2=slot2,n2 n2 web=volume home=of-web              | task2 REMOVE
        task=unwanted n1=down web=spec.lost_after.duration.seconds:10 task2=held,n2 n2 | task2 RUNNING
        n1=down web=spec.lost_after.duration.seconds:10       | create new, task SHUTDOWN aside
        web=two,no-restart n1=drained task=starting task2=slot2,n2,starting n2 | task SHUTDOWN
    """
    check(table, Situation.task_writes)


def test_an_update_begins_a_slot_in_its_turn():
    table = """
        web=updating,two task=old task2=slot2,proven                     | create new
        web=updating,two task=old task2=slot2,young                      |
        web=updating,two,reopened task=old task2=slot2,young             | create new
        web=updating,two task=old task2=slot2,young,earlier,replacing    |
        web=updating,two task=old task2=slot2,young,earlier              | create new
        web=updating,two task=old task2=slot2,young,earlier,replacing,moves | create new
        web=rolling-back,two task=old task2=slot2,young,earlier,replacing | create new
        web=updating,two task=old task2=slot2,young,scaled               |
        web=updating,three task=old task2=slot2,proven task3=slot:3,young | create new
        web=updating,two,serial,spec.update.delay.seconds:200 task=old task2=slot2,proven |
        web=updating,two task=old,unhealthy task2=slot2,starting         |
        web=paused task=old                                              |
        web=updating,after-db db task=old                                |
        web=rolling-back,after-db db task=old                            | create new
        web=updating task=old cluster=feature_level:1                    | create new, task SHUTDOWN
        web=updating,two task=old task2=slot2,earlier,replacing,running_since.seconds:700 | create new
        web=updating,two task=old task2=slot2,young,earlier,replacing task3=slot2,stopped |
        web=updating,two task=old task2=slot2,young,meta.created_at.seconds:800 |
        web=updating,two task=old task2=slot2,old,failed                 | create old, task2 SHUTDOWN
        web=updating,two task=old,unhealthy task2=slot2,old,failed       | create old, task2 SHUTDOWN
        web=updating,two task=old,unhealthy task2=slot2,old,unhealthy    | create new
        web=updating,two task=old,unhealthy                              | create new
        web=updating,three,on-failure task=old task2=slot2,exited-early,unwanted task3=slot:3,young |
        web=updating,three,spec.update.parallelism:2 task=old task2=slot2,proven task3=slot:3,young |
        web=updating,two,continues,short-deadline task=old task2=slot2,starting | create new
    """
    check(table, Situation.task_writes)


def test_an_old_task_stops_when_the_new_one_may_take_over():
    table = """
        web=updating task=old task2=held,standby                         | task SHUTDOWN
        web=updating,start-first task=old task2=held,standby             | task SHUTDOWN
        web=updating task=old task2=starting                             | task SHUTDOWN
        web=updating,start-first task=old task2=starting,on_trial        |
        web=updating,start-first task=old task2=on_trial                 |
        web=updating,start-first task=old task2=on_trial,confirmed       | task SHUTDOWN
        web=updating,start-first task=old task2=on_trial,confirmed,n2 n2=unknown |
        web=updating,start-first task=old task2=on_trial,confirmed,closed |
        web=updating,start-first task=old task2=on_trial,status.container.healthy:true | task SHUTDOWN
        web=rolling-back,spec.rollback.order:ORDER_START_FIRST task=old task2=earlier | task SHUTDOWN
        web=updating,start-first task=old,delayed task2=starting         | task SHUTDOWN
        web=updating task=old,delayed task2=pending                      |
        web=updating,start-first task=old task2=needs-room               | task SHUTDOWN
        web=updating,start-first task=old task2=needs-room,room_after:'other' |
        web=updating,start-first task=old task2=needs-room task3=old,unwanted |
        web=updating,start-first,two task=old task2=needs-room task3=slot2,starting |
        web=updating,start-first,continues task=old task2=failed,unwanted task3=starting | task SHUTDOWN
        web=updating,start-first,continues task=old task2=failed,unwanted,running_since.seconds:999 task3=starting |
        web=updating,continues task=old task2=failed,unwanted            |
        web=updating,continues task=old task2=failed,unwanted task3=needs-room |
        web=updating,continues,short-deadline task=old task2=starting    |
        web=failed task=old task2=unschedulable                          | task2 SHUTDOWN
        web=failed task=old task2=starting                               |
        web=failed task=old,unschedulable task2                          |
        web=failed task=unschedulable                                    |
        web=updating,start-first,two task=old task2=on_trial,confirmed task3=slot2,starting | task SHUTDOWN
        web=updating,start-first,two,spec.update.parallelism:2 task=old task2=needs-room task3=slot2,starting |
        web=updating,start-first,continues task=old task2=rejected,unwanted task3=starting | task SHUTDOWN
        web=updating,start-first task=old,pending task2=starting         | task SHUTDOWN
        web=updating,two n1=prefetches task=old,starting task2=held,standby task3=old,slot2 | task SHUTDOWN
        web=updating,two n1=prefetches task=old,starting task2 task3=old,slot2 | task SHUTDOWN
        web=updating,start-first task=old task2=moves,replacing                |
        web=updating,start-first,continues task=old task2=rejected,unwanted task3=preparing |
        web=updating,start-first,two,spec.update.parallelism:2 task=old task2=needs-room task3=slot2,old | create new
        web=updating task=old task2=old,starting                               | create new, task2 SHUTDOWN
        web=updating,no-restart task=old,failed,unwanted                       | create new
        web=paused task=old task2=held,standby                                 | task SHUTDOWN
    """
    check(table, Situation.task_writes)


def test_a_move_goes_on_in_the_order_of_its_service():
    table = """
        n2 task2=moves,replacing,on_trial,n2,confirmed                   | task SHUTDOWN
        n2 task2=moves,replacing,on_trial,n2                             |
        n2 task2=move,needs-room,on_trial                                | task SHUTDOWN
        n2 task2=move,n2 task3=slot2,starting web=two                    |
        n2 task2=move,n2 task3=slot2,moves,young web=two                 |
        n2 n1=drained task=moves,young                                   | create new
        n2 n1=drained task=old,secret web=release,paused                 |
        n2 n1=drained task=old task2=starting,n2 web=release,paused      | task2 SHUTDOWN
        n2 n1=drained task=old task2=starting,n2 web=updating,start-first |
        n2 n1=drained task=moves,young task2=slot2,moves,young web=two    | create new
        n2 task2=move,n2,preparing web=failed                             |
        n1=drained n2=drained task2=move,n2,not_before.seconds:1001 web=start-first | create new, task2 SHUTDOWN
        n2 task=moves,young task2=move,n2 task3=slot2 web=two                       | task SHUTDOWN
        n2 n1=restarting task=evicted task2=slot2,n2,moves,young web=two,start-first,serial | create new
        n2 task=failed task2=move,n2,on_trial                                       | task SHUTDOWN
        n2 n1=left task2=move,n2,preparing                                          | task SHUTDOWN
    """
    check(table, Situation.task_writes)


def test_a_canary_runs_only_during_its_attempt():
    table = """
        web=canary,updating task=old                             | create new
        web=canary,updating                                      |
        web=canary,updating task2=old,stopped                    |
        web=canary,failed task=old                               |
        web=canary,updating task=old task2=canary                |
        web=canary,updating task=old task2=canary,unwanted       | create new
        web=canary,updating task=old task2=canary,gate_attempt:9 | create new, task2 REMOVE
        web=canary,updating task=old task2=canary,old            | create new, task2 SHUTDOWN
        web=canary,failed task=old task2=canary                  | task2 SHUTDOWN
        web=gate:{} task2=canary                                 | task2 REMOVE
        web=canary,updating task=old task2=canary task3=canary |
        web=canary,updating task2=canary,old                   | task2 REMOVE
        web=canary,updating task=old,stopped                   | create old, create new
    """
    check(table, Situation.task_writes)


def excluding_n1(case: Situation) -> str:
    case.web.spec.task.placement.constraints.append("node.id!=n1")
    return case.task_writes()


def test_a_global_update_leaves_the_excluded_nodes_last():
    table = """
        web=global,updating n2 task=old task2=n2,proven         | task SHUTDOWN
        web=global,updating,reopened n2 task=old task2=n2,young |
        web=global,updating n2 task=old task2=n2,old            | create new
        web=global,paused n2 task=old task2=n2,proven           |
        web=global,updating task=old                            |
        web=global,updating,serial,spec.update.delay.seconds:60 n2 task=old task2=n2,proven task3=retired |
        web=global,updating,serial,spec.update.delay.seconds:50 n2 task=old task2=n2,proven task3=retired
            | task SHUTDOWN
        web=global,updating n2 task=old,failed task2=n2,proven  | create old, task SHUTDOWN
        web=global,updating,slow n2 task=old task2=n2,proven task3=retired,n2 | task SHUTDOWN
        web=global,updating,slow n2 task=old task2=n2,proven task3=retired,meta.updated_at.seconds:799 | task SHUTDOWN
        web=global,updating,slow n2 task=old task2=n2,proven task3=retired,meta.updated_at.seconds:800 |
        web=global,updating,slow n2 task=old task2=n2,proven task3=retired,interrupted:false | task SHUTDOWN
        web=global,updating,continues,no-restart n2 task=old task2=n2,failed,unwanted |
        web=global,updating,start-first n2 task=old task2=n2,old              | create new
    """
    check(table, excluding_n1)
