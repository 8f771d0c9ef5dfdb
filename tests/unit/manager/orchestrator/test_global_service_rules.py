"""Which tasks a global service creates and stops, as tables of situations."""

from tests.unit.manager.orchestrator.situations import Situation, check


def test_a_global_service_has_a_task_on_each_node_that_takes_it():
    table = """
        # A node without a wanted task gets one, unless it is drained.
        web=global task=stopped         | create new
        web=global task=none n1=drained | nothing

        # An outdated task is updated. If it has failed, it is first restarted with its own version.
        web=global task=old        | create new
        web=global task=old,failed | create old, task SHUTDOWN

        # A paused node gets no restart and no update, but a task that is already prepared there starts.
        web=global task=failed n1=paused | nothing
        web=global task=old n1=paused    | nothing
        web=global task=held n1=paused   | task RUNNING

        # A held task on trial does not start yet if its predecessor is gone: this decision only ends its trial.
        web=global task=held,on-trial n1=paused | nothing

        # Until the gate opens, a new node gets the old version, if that can still be created and may run there.
        web=global,release-stage,update-paused task=old n2                | create old
        web=global,release-stage,update-paused task=old,missing-secret n2 | nothing
        web=global,release-stage,update-paused task=old,needs-n1 n2       | nothing

        # A task on an unreachable node is presumed lost at once, unless lost-after is never.
        web=global n1=down            | task SHUTDOWN as presumed lost
        web=global,never-lost n1=down | nothing

        # A node that has just returned gets no new task before it reports the one that is presumed lost.
        web=global task=presumed-lost n1=back-10s-ago | nothing

        # A task stops if its node is drained, or does not meet the task's own constraints.
        web=global n1=drained                      | task SHUTDOWN
        web=global,needs-n2                        | task SHUTDOWN
        web=global,needs-n2,update-failed task=old | task SHUTDOWN

        # While another node's task is starting, a drain spares only a task that serves on a reachable node.
        web=global n1=drained task2=on-trial task3=starting,on-n2 n2 | task2 SHUTDOWN
        web=global task=starting n1=drained task2=starting,on-n2 n2  | task SHUTDOWN
        web=global n1=restarting,drained task2=starting,on-n2 n2     | task SHUTDOWN
    """
    check(table, Situation.task_writes)


def test_a_global_task_says_why_it_stops():
    table = """
        # The reason tells an unreachable node from one that no longer takes the task.
        web=global n1=down    | task SHUTDOWN (its node is unreachable)
        web=global n1=drained | task SHUTDOWN (its node does not take *)
    """
    check(table, Situation.writes)


def excluding_n1(case: Situation) -> str:
    case.web.spec.task.placement.constraints.append("node.id!=n1")
    return case.task_writes()


def test_a_global_update_leaves_the_excluded_nodes_last():
    table = """
        # The new version excludes n1. The task there stops only when the other nodes are updated and monitored.
        web=global,updating n2 task=old task2=on-n2,old                           | create new
        web=global,updating,start-first n2 task=old task2=on-n2,old               | create new
        web=global,updating,completed-before n2 task=old task2=on-n2,just-started | nothing
        web=global,updating n2 task=old task2=on-n2,proven                        | task SHUTDOWN

        # The task on the excluded n1 stays if no other node has a healthy task, or if the update is paused.
        web=global,updating task=old                                                                    | nothing
        web=global,updating,continues-on-failure,no-restart n2 task=old task2=on-n2,failed,told-to-stop | nothing
        web=global,update-paused n2 task=old task2=on-n2,proven                                         | nothing

        # A task that fails on the excluded n1 before its turn is restarted with its own version.
        web=global,updating n2 task=old,failed task2=on-n2,proven | create old, task SHUTDOWN

        # The excluded n1 waits for the update delay after the stop on another excluded node, here 50s ago.
        web=global,updating,parallelism-1,update-delay-60s n2 task=old task2=on-n2,proven task3=removed-from-n3
            | nothing
        web=global,updating,parallelism-1,update-delay-50s n2 task=old task2=on-n2,proven task3=removed-from-n3
            | task SHUTDOWN

        # That stop delays n1 only if it was ordered since the update began, 200s ago.
        web=global,updating,parallelism-1,update-delay-60s n2 task=old task2=on-n2,proven
            task3=removed-from-n3,changed-200s-ago
            | nothing
        web=global,updating,parallelism-1,update-delay-60s n2 task=old task2=on-n2,proven
            task3=removed-from-n3,changed-201s-ago
            | task SHUTDOWN

        # A stop does not delay n1 if its node still has a task, or if the task had ended before it was removed.
        web=global,updating,parallelism-1,update-delay-60s n2 task=old task2=on-n2,proven
            task3=stopped,removed,interrupted,on-n2
            | task SHUTDOWN
        web=global,updating,parallelism-1,update-delay-60s n2 task=old task2=on-n2,proven task3=stopped,removed,on-n3
            | task SHUTDOWN
    """
    check(table, excluding_n1)
