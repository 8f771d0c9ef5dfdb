"""The result of an update and its reason, as tables of situations."""

from tests.unit.manager.orchestrator.situations import Situation, check


def test_an_update_ends_with_the_reason():
    table = """
        web=updating task=confirmed                                         | update completed
        web=updating                                                        | update in progress
        web=updating task=failed                                            | task web.1 on n1 failed: no reason given
        web=updating,global task=failed                                     | task web.n1 failed: no reason given
        web=updating task=unready,error-sick                     | task web.1 on n1 failed: sick
        web=updating task=unhealthy_at_on_node.seconds:901                  | * failed its health check for a while
        web=updating task=status.container.local_restarts:1,status.message:'restarted' | task web.1 on n1 restarted
        web=updating task=exited-after-1s | * within the monitor time; if it is meant to run once, set restart*
        web=updating task=complete,must-keep-running,target_ports.key:'tcp'  | update completed
        web=updating,restart-on-failure task=exited-after-1s                           | update completed
        web=updating,restart-on-failure task=exited-after-1s,must-keep-running          | * set --update-monitor 0
        web=rolling-back,restart-on-failure task=exited-after-1s,must-keep-running      | * set --rollback-monitor 0
        web=updating,deadline-10s task=unschedulable                      | task web.1 found no node within 10s: full
        web=updating,deadline-10s task=starting                           | * did not start within 10s: starting,
        web=updating,deadline-10s task=starting,reported-1s-ago | update in progress
        web=updating,deadline-10s task=starting n1=unknown                | update in progress
        web=updating,deadline-10s,never-lost task=starting n1=unknown     | * is on a node that does not answer
        web=updating,deadline-10s,never-lost                              | * was not confirmed as running by its node
        web=updating,deadline-10s,never-lost task=old n1=down,since-10s-ago   | n1 did not answer within 10s*
        web=updating,deadline-10s task=old,told-to-stop task2=held,replaces-task  | update in progress
        web=updating,deadline-10s task=old,stopped task2=held,replaces-task   | * did not start within 10s*
        web=updating,deadline-10s task=ports-closed | * listens on none of the published or routed ports *
        web=updating,deadline-10s task=ports-closed,proven | * listens on none of the published or routed ports *
        web=updating task=ports-closed                                            | update in progress
        web=updating task=ports-closed n1=unknown                                 | update in progress
        web=updating,monitor-0s task=ports-closed                     | update completed
        web=updating,monitor-9s task=ports-closed,proven       | update completed
        web=updating,monitor-9s task=unready           | update completed
        web=updating,monitor-9s task=ports-closed,unready    | task web.1 on n1 failed: *
        web=updating,monitor-9s task=ports-closed,failed       | task web.1 on n1 failed: *
        web=updating task=proven,stopped task2=moved,starting               | update in progress
        web=updating task=proven,stopped task2=moved,pending                | update in progress
        web=updating task=proven,stopped task2=starting                     | update in progress
        web=updating task=proven,stopped task2=starting,is-restart       | update completed
        web=updating,deadline-10s task=proven,stopped task2=starting      | update completed
        web=updating,no-restart task=lost,told-to-stop                          | * its restart policy allows no other
        web=updating,no-restart task=presumed-lost n1=down                  | update in progress
        web=updating,no-restart task=presumed-lost n1=down,drained          | * its restart policy allows no other
        web=updating,no-restart task=presumed-lost n1=none                  | * its restart policy allows no other
        web=updating,no-restart,2-replicas task=lost,told-to-stop task2=slot2,proven
            | *, though 1 of 2 new tasks were lost *
        web=updating,2-replicas task=unschedulable task2=slot2,proven | *, though 1 of 2 slots found no node
        web=updating,2-replicas task=unschedulable,formerly-on-n1 task2=slot2,proven | update in progress
        web=updating,2-replicas task=unschedulable,formerly-on-n2 task2=slot2,proven | * found no node
        web=updating,2-replicas task=old,stopped task2=unschedulable-from-n1 task3=slot2,proven | update in progress
        web=updating,2-replicas task=old,stopped,evicted task2=unschedulable-from-n1 task3=slot2,proven
            | * found no node
        web=updating,2-replicas task=old,failed,told-to-stop task2=unschedulable-from-n1 task3=slot2,proven
            | * found no node
        web=updating,2-replicas task=old,lost,told-to-stop task2=unschedulable-from-n1 task3=slot2,proven
            | * found no node
        web=updating,2-replicas task=old,lost,told-to-stop,on-n2 task2=unschedulable-from-n1 task3=slot2,proven
            | update in progress
        web=updating,deadline-10s,volume task=starting n1=has-data home=of-web | * did not start within 10s*
        web=updating,deadline-10s,volume task=starting n1=has-data home=of-web,moving | update in progress
        web=updating,deadline-10s,volume task=starting n1=has-data home=of-web,arrived-1s-ago | update in progress
        web=updating task=lost                                           | update in progress
        web=updating task=stopped task2=confirmed                        | update completed
        web=updating,retried-10s-ago task=failed,told-to-stop task2=confirmed        | update completed
        web=updating task=created-300s-ago,replaces-task,exited-after-1s,failed          | update in progress
        web=updating,no-restart task=created-300s-ago,replaces-task,exited-after-1s,failed,told-to-stop
            | * failed: no reason given
        web=updating task=created-300s-ago,replaces-task,unschedulable                | update completed
        web=updating,completed-before task=created-300s-ago,replaces-task                     | update completed
        web=updating,2-replicas task=proven                                     | update in progress
        web=updating task=confirmed n1=unknown                           | update in progress
        web=updating task=confirmed n1=since-1s-ago          | update in progress
        web=updating,continues-on-failure task=failed,told-to-stop task2=confirmed | *, though 1 of 1 new tasks failed
        web=updating,continues-on-failure task=failed,told-to-stop task2=just-started          | update in progress
        web=updating,continues-on-failure task=failed,told-to-stop task2=just-started,crash-looping
            | * failed: no reason given
        web=updating,no-restart,never-lost,deadline-10s task=presumed-lost n1=down | * does not answer
        web=update-paused task=failed                                           |
        web=update-paused task=proven                                           |
        web=updating,no-restart task=stopped                             | * its restart policy allows no other
        web=updating,no-restart task=told-to-stop                            | * its restart policy allows no other
        web=updating task=old task2=exited-after-1s                         | *, with --update-monitor 0
        web=updating task=proven,stopped task2=exited-after-1s,told-to-stop task3 | update completed
        web=updating,monitor-9s task=proven,stopped task2=exited-after-1s,failed,told-to-stop task3
            | update completed
        web=updating,continues-on-failure task=old task2=failed,told-to-stop            | * failed: no reason given
        web=updating,2-replicas,no-restart task=presumed-lost n1=down n2 task2=slot2,on-n2,proven
            | * 1 of 2 new tasks were lost *
        web=updating,deadline-10s,never-lost task=confirmed n1=unknown | * is on a node that does not answer
        web=updating,publishes-80 task=older-spec-version,failed                        | update in progress
        web=updating,retried-10s-ago task=failed,reported-10s-ago   | * failed: no reason given
        web=updating,retried-10s-ago,restart-on-failure task=exited-after-1s,told-to-stop       | update completed
        web=updating,previously-old task=old,failed,told-to-stop task2=failed,ended-75s-ago | update completed
        web=updating,previously-old task=old,failed,told-to-stop task2=failed,ended-76s-ago
            | * failed: no reason given
        web=updating,previously-old task=old,failed,told-to-stop,exit-code-137 task2=failed
            | * failed: no reason given
        web=updating,previously-old task=old,failed,told-to-stop,one-off task2=failed       | * failed: no reason given
        web=updating task=old,complete,told-to-stop task2=failed             | * failed: no reason given
        web=updating,previously-old task=old,failed,told-to-stop,ended-91s-ago task2=failed
            | * failed: no reason given
        web=updating,previously-old task=old,failed,told-to-stop,ended-90s-ago task2=failed | update completed
        web=updating,previously-old task=old,failed,told-to-stop,running_since_on_node.seconds:1
            task2=failed,ended-40s-ago
            | update completed
        web=updating task=proven,stopped task2=failed                    | * failed: no reason given
        web=updating task=proven n1=unknown                              | update completed
        web=updating,2-replicas,continues-on-failure,no-restart task=failed,told-to-stop task2=slot2,lost,told-to-stop
            | * failed: no reason given
        web=updating,2-replicas,continues-on-failure task=failed,told-to-stop task2=slot2,proven,stopped
            task3=slot2,just-started
            | update in progress
        web=updating,2-replicas,spec.update.max_failure_ratio:0.5 task=failed task2=slot2,old | update in progress
        web=updating task=failed n1=none                                 | task web.1 failed: no reason given
        web=updating,no-restart task=lost,told-to-stop n1=down               | * its restart policy allows no other
    """
    check(table, Situation.update_result)


def test_the_failure_action():
    table = """
        web=updating,rolls-back-on-failure,has-previous-spec task=failed | update rolled back due to failure *
        web=updating,rolls-back-on-failure task=failed                              | update paused due to failure *
        web=updating,rolls-back-on-failure,completed-before,has-previous-spec task=failed    | update paused *
        web=rolling-back,spec.rollback.failure_action:FAILURE_ACTION_ROLLBACK,has-previous-spec task=failed | * paused *
        web=updating,deadline-10s task=starting                        | update paused at its deadline: *
        web=updating,no-restart task=lost,told-to-stop                       | update paused because no task *
        web=canary-stage,update-paused task=old task2=canary,failed                   | update paused before any task *
        web=rolled-back task=old                                         | rollback in progress
    """
    check(table, Situation.update_message)


def test_a_global_update_fails_if_it_excludes_every_node():
    def excluding_n1(case):
        case.web.spec.task.placement.constraints.append("node.id!=n1")
        return case.update_result()

    table = """
        web=global,updating,deadline-10s task=old                    | no node took a task of the new version *
        web=global,updating,deadline-10s task=old n2 task2=on-n2,proven | update in progress
    """
    check(table, excluding_n1)


def test_a_task_that_may_wait_for_an_old_one_names_the_remedy():
    table = """
        web=updating,deadline-10s task=waits-for-ports,ports-closed | * starting,
        web=updating,deadline-10s task=old task2=waits-for-ports,ports-closed | * starting,
        web=updating,deadline-10s,start-first task=waits-for-ports,ports-closed | * starting,
        web=updating,deadline-10s,start-first task=old task2=waits-for-ports,ports-closed
            | * (*, to go on: flota service update --update-order stop-first web)
        web=updating,deadline-10s,2-replicas,rolls-back-on-failure task=old task2=slot2,waits-for-ports,ports-closed
            | * (*, repeat the change with --update-parallelism 2)
    """
    check(table, Situation.update_result)
