"""The result of an update and its reason, as tables of situations."""

from tests.unit.manager.orchestrator.situations import Situation, check


def test_an_update_ends_with_the_reason():
    table = """
        web=updating task=confirmed                                         | update completed
        web=updating                                                        | update in progress
        web=updating task=failed                                            | task web.1 on n1 failed: no reason given
        web=updating,global task=failed                                     | task web.n1 failed: no reason given
        web=updating task=unhealthy,status.error:'sick'                     | task web.1 on n1 failed: sick
        web=updating task=unhealthy_at_on_node.seconds:901                  | * failed its health check for a while
        web=updating task=status.container.local_restarts:1,status.message:'restarted' | task web.1 on n1 restarted
        web=updating task=exited-early             | * within the monitor time; if it is meant to run once, set restart*
        web=updating task=complete,replaces_running,target_ports.key:'tcp'  | update completed
        web=updating,on-failure task=exited-early                           | update completed
        web=updating,on-failure task=exited-early,replaces_running          | * set --update-monitor 0
        web=rolling-back,on-failure task=exited-early,replaces_running      | * set --rollback-monitor 0
        web=updating,short-deadline task=unschedulable                      | task web.1 found no node within 10s: full
        web=updating,short-deadline task=starting                           | * did not start within 10s: starting,
        web=updating,short-deadline task=starting,status.applied_at.seconds:999 | update in progress
        web=updating,short-deadline task=starting n1=unknown                | update in progress
        web=updating,short-deadline,never-lost task=starting n1=unknown     | * is on a node that does not answer
        web=updating,short-deadline,never-lost                              | * was not confirmed as running by its node
        web=updating,short-deadline,never-lost task=old n1=down,just-back   | n1 did not answer within 10s*
        web=updating,short-deadline task=old,unwanted task2=held,replacing  | update in progress
        web=updating,short-deadline task=old,stopped task2=held,replacing   | * did not start within 10s*
        web=updating,short-deadline task=closed                   | * listens on none of the published or routed ports *
        web=updating,short-deadline task=closed,proven            | * listens on none of the published or routed ports *
        web=updating task=closed                                            | update in progress
        web=updating task=closed n1=unknown                                 | update in progress
        web=updating,spec.update.monitor:{} task=closed                     | update completed
        web=updating,spec.update.monitor.seconds:9 task=closed,proven       | update completed
        web=updating,spec.update.monitor.seconds:9 task=unhealthy           | update completed
        web=updating,spec.update.monitor.seconds:9 task=closed,unhealthy    | task web.1 on n1 failed: *
        web=updating,spec.update.monitor.seconds:9 task=closed,failed       | task web.1 on n1 failed: *
        web=updating task=proven,stopped task2=moves,starting               | update in progress
        web=updating task=proven,stopped task2=moves,pending                | update in progress
        web=updating task=proven,stopped task2=starting                     | update in progress
        web=updating task=proven,stopped task2=starting,not_before:{}       | update completed
        web=updating,short-deadline task=proven,stopped task2=starting      | update completed
        web=updating,no-restart task=lost,unwanted                          | * its restart policy allows no other
        web=updating,no-restart task=presumed-lost n1=down                  | update in progress
        web=updating,no-restart task=presumed-lost n1=down,drained          | * its restart policy allows no other
        web=updating,no-restart task=presumed-lost n1=none                  | * its restart policy allows no other
        web=updating,no-restart,two task=lost,unwanted task2=slot2,proven   | *, though 1 of 2 new tasks were lost *
        web=updating,two task=unschedulable task2=slot2,proven              | *, though 1 of 2 slots found no node
        web=updating,two task=unschedulable,former_node_id:'n1' task2=slot2,proven | update in progress
        web=updating,two task=unschedulable,former_node_id:'n2' task2=slot2,proven | * found no node
        web=updating,two task=old,stopped task2=unplaced task3=slot2,proven | update in progress
        web=updating,two task=old,stopped,evicted task2=unplaced task3=slot2,proven | * found no node
        web=updating,two task=old,failed,unwanted task2=unplaced task3=slot2,proven | * found no node
        web=updating,two task=old,lost,unwanted task2=unplaced task3=slot2,proven | * found no node
        web=updating,two task=old,lost,unwanted,n2 task2=unplaced task3=slot2,proven | update in progress
        web=updating,short-deadline,volume task=starting n1=has-data home=of-web | * did not start within 10s*
        web=updating,short-deadline,volume task=starting n1=has-data home=of-web,moving | update in progress
        web=updating,short-deadline,volume task=starting n1=has-data home=of-web,arrived | update in progress
        web=updating task=lost                                           | update in progress
        web=updating task=stopped task2=confirmed                        | update completed
        web=updating,retried task=failed,unwanted task2=confirmed        | update completed
        web=updating task=earlier,replacing,exited-early,failed          | update in progress
        web=updating,no-restart task=earlier,replacing,exited-early,failed,unwanted | * failed: no reason given
        web=updating task=earlier,replacing,unschedulable                | update completed
        web=updating,reopened task=earlier,replacing                     | update completed
        web=updating,two task=proven                                     | update in progress
        web=updating task=confirmed n1=unknown                           | update in progress
        web=updating task=confirmed n1=status.since.seconds:999          | update in progress
        web=updating,continues task=failed,unwanted task2=confirmed      | *, though 1 of 1 new tasks failed
        web=updating,continues task=failed,unwanted task2=young          | update in progress
        web=updating,continues task=failed,unwanted task2=young,looping  | * failed: no reason given
        web=updating,no-restart,never-lost,short-deadline task=presumed-lost n1=down | * does not answer
        web=paused task=failed                                           |
        web=paused task=proven                                           |
        web=updating,no-restart task=stopped                             | * its restart policy allows no other
        web=updating,no-restart task=unwanted                            | * its restart policy allows no other
        web=updating task=old task2=exited-early                         | *, with --update-monitor 0
        web=updating task=proven,stopped task2=exited-early,unwanted task3 | update completed
        web=updating,spec.update.monitor.seconds:9 task=proven,stopped task2=exited-early,failed,unwanted task3
            | update completed
        web=updating,continues task=old task2=failed,unwanted            | * failed: no reason given
        web=updating,two,no-restart task=presumed-lost n1=down n2 task2=slot2,n2,proven | * 1 of 2 new tasks were lost *
        web=updating,short-deadline,never-lost task=confirmed n1=unknown | * is on a node that does not answer
        web=updating,published task=scaled,failed                        | update in progress
        web=updating,retried task=failed,status.applied_at.seconds:990   | * failed: no reason given
        web=updating,retried,on-failure task=exited-early,unwanted       | update completed
        web=updating,from-old task=old,failed,unwanted task2=failed,status.timestamp.seconds:925 | update completed
        web=updating,from-old task=old,failed,unwanted task2=failed,status.timestamp.seconds:924
            | * failed: no reason given
        web=updating,from-old task=old,failed,unwanted,status.container.exit_code:137 task2=failed
            | * failed: no reason given
        web=updating,from-old task=old,failed,unwanted,one-off task2=failed       | * failed: no reason given
        web=updating task=old,complete,unwanted task2=failed             | * failed: no reason given
        web=updating,from-old task=old,failed,unwanted,status.timestamp.seconds:909 task2=failed
            | * failed: no reason given
        web=updating,from-old task=old,failed,unwanted,status.timestamp.seconds:910 task2=failed | update completed
        web=updating,from-old task=old,failed,unwanted,running_since_on_node.seconds:1
            task2=failed,status.timestamp.seconds:960
            | update completed
        web=updating task=proven,stopped task2=failed                    | * failed: no reason given
        web=updating task=proven n1=unknown                              | update completed
        web=updating,two,continues,no-restart task=failed,unwanted task2=slot2,lost,unwanted | * failed: no reason given
        web=updating,two,continues task=failed,unwanted task2=slot2,proven,stopped task3=slot2,young
            | update in progress
        web=updating,two,spec.update.max_failure_ratio:0.5 task=failed task2=slot2,old | update in progress
        web=updating task=failed n1=none                                 | task web.1 failed: no reason given
        web=updating,no-restart task=lost,unwanted n1=down               | * its restart policy allows no other
    """
    check(table, Situation.update_result)


def test_the_failure_action():
    table = """
        web=updating,rolls-back,previous_spec:{} task=failed             | update rolled back due to failure *
        web=updating,rolls-back task=failed                              | update paused due to failure *
        web=updating,rolls-back,reopened,previous_spec:{} task=failed    | update paused *
        web=rolling-back,spec.rollback.failure_action:FAILURE_ACTION_ROLLBACK,previous_spec:{} task=failed | * paused *
        web=updating,short-deadline task=starting                        | update paused at its deadline: *
        web=updating,no-restart task=lost,unwanted                       | update paused because no task *
        web=canary,paused task=old task2=canary,failed                   | update paused before any task *
        web=rolled-back task=old                                         | rollback in progress
    """
    check(table, Situation.update_message)


def test_a_global_update_fails_if_it_excludes_every_node():
    def excluding_n1(case):
        case.web.spec.task.placement.constraints.append("node.id!=n1")
        return case.update_result()

    table = """
        web=global,updating,short-deadline task=old                    | no node took a task of the new version *
        web=global,updating,short-deadline task=old n2 task2=n2,proven | update in progress
    """
    check(table, excluding_n1)


def test_a_task_that_may_wait_for_an_old_one_names_the_remedy():
    table = """
        web=updating,short-deadline task=waiting,closed | * starting,
        web=updating,short-deadline task=old task2=waiting,closed | * starting,
        web=updating,short-deadline,start-first task=waiting,closed | * starting,
        web=updating,short-deadline,start-first task=old task2=waiting,closed
            | * (*, to go on: flota service update --update-order stop-first web)
        web=updating,short-deadline,two,rolls-back task=old task2=slot2,waiting,closed
            | * (*, repeat the change with --update-parallelism 2)
    """
    check(table, Situation.update_result)
