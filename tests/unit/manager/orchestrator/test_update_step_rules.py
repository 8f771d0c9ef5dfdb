"""When an update creates a slot's new task, and when it stops the old one, as tables of situations."""

from tests.unit.manager.orchestrator.situations import Situation, check


def test_an_update_begins_a_slot_in_its_turn():
    table = """
        # The next slot waits until the first new task has passed the monitor time, unless the update completed before.
        web=updating,2-replicas task=old task2=slot2,proven                        | create new
        web=updating,2-replicas task=old task2=slot2,just-started                  | nothing
        web=updating,2-replicas,completed-before task=old task2=slot2,just-started | create new

        # Later tasks do not hold up the next slot once a whole batch has passed the monitor time.
        web=updating,3-replicas task=old task2=slot2,proven task3=slot3,just-started               | create new
        web=updating,3-replicas,parallelism-2 task=old task2=slot2,proven task3=slot3,just-started | nothing

        # A new task that exited with status 0 does not count as such a batch.
        web=updating,3-replicas,restart-on-failure task=old task2=slot2,exited-after-1s,told-to-stop
            task3=slot3,just-started
            | nothing

        # The update monitors the tasks that were created since it began, 200s ago, even across a change of scale.
        web=updating,2-replicas task=old task2=slot2,just-started,created-200s-ago   | nothing
        web=updating,2-replicas task=old task2=slot2,just-started,older-spec-version | nothing
        web=updating,2-replicas task=old task2=slot2,just-started,created-300s-ago   | create new

        # It also monitors a replacement from before its start, unless that had passed the monitor time by then.
        web=updating,2-replicas task=old task2=slot2,just-started,created-300s-ago,replaces-task           | nothing
        web=updating,2-replicas task=old task2=slot2,just-started,created-300s-ago,replaces-task task3=slot2,stopped
            | nothing
        web=updating,2-replicas task=old task2=slot2,created-300s-ago,replaces-task,running-since-300s-ago | create new

        # An earlier replacement is not monitored if a move created it, or during a rollback.
        web=updating,2-replicas task=old task2=slot2,just-started,created-300s-ago,replaces-task,moved | create new
        web=rolling-back,2-replicas task=old task2=slot2,just-started,created-300s-ago,replaces-task   | create new

        # The next slot waits for the update delay, which counts from the start of the last new task, 100s ago.
        web=updating,2-replicas,parallelism-1,update-delay-200s task=old task2=slot2,proven | nothing

        # Slots whose old task is not ready are still updated one at a time.
        web=updating,2-replicas task=old,unready task2=slot2,starting    | nothing
        web=updating,2-replicas task=old,unready task2=slot2,old,unready | create new

        # A slot that is being restarted or filled takes the turn, so `task` is not updated yet.
        web=updating,2-replicas task=old task2=slot2,old,failed         | create old, task2 SHUTDOWN
        web=updating,2-replicas task=old,unready task2=slot2,old,failed | create old, task2 SHUTDOWN
        web=updating,2-replicas task=old,unready                        | create new

        # An update that continues on failure does not wait for a new task that has missed its deadline.
        web=updating,2-replicas,continues-on-failure,deadline-10s task=old task2=slot2,starting | create new

        # No slot begins while the update is paused or lacks a dependency. A rollback ignores dependencies.
        web=update-paused task=old                    | nothing
        web=updating,needs-db-started db task=old     | nothing
        web=rolling-back,needs-db-started db task=old | create new

        # When a slot begins, its most advanced old task runs on.
        web=updating task=old task2=old,starting      | create new, task2 SHUTDOWN

        # An update also gives a new task to a slot whose old task failed and may not restart.
        web=updating,no-restart task=old,failed,told-to-stop | create new
    """
    check(table, Situation.task_writes)


def test_an_old_task_stops_when_the_new_one_may_take_over():
    table = """
        # With stop-first, the old task stops once the new one is prepared, even if the user has paused the update.
        web=updating task=old task2=held,standby      | task SHUTDOWN
        web=updating task=old task2=starting          | task SHUTDOWN
        web=update-paused task=old task2=held,standby | task SHUTDOWN

        # A standby task takes over in the same way if the order has since changed to start-first.
        web=updating,start-first task=old task2=held,standby | task SHUTDOWN

        # With start-first, the old task stops once the new one is confirmed as running, or passes a health check.
        web=updating,start-first task=old task2=starting,on-trial  | nothing
        web=updating,start-first task=old task2=on-trial           | nothing
        web=updating,start-first task=old task2=on-trial,confirmed | task SHUTDOWN
        web=updating,start-first task=old task2=on-trial,healthy   | task SHUTDOWN

        # A confirmation is not enough if the new task's node is disconnected, or its ports are closed.
        web=updating,start-first task=old task2=on-trial,confirmed,on-n2 n2=unknown | nothing
        web=updating,start-first task=old task2=on-trial,confirmed,ports-closed     | nothing

        # A new task that is ready takes over even while another replica is not.
        web=updating,start-first,2-replicas task=old task2=on-trial,confirmed task3=slot2,starting | task SHUTDOWN

        # A start-first rollback needs no confirmation of an original task that never stopped serving.
        web=rolling-back,rollback-start-first task=old task2=created-300s-ago | task SHUTDOWN

        # An old task that does not run yet stops as soon as the new one has a node.
        web=updating,start-first task=old,in-restart-delay task2=starting | task SHUTDOWN
        web=updating,start-first task=old,pending task2=starting          | task SHUTDOWN
        web=updating task=old,in-restart-delay task2=pending              | nothing

        # An old task that is only starting does not wait until the nodes have pulled the new image.
        web=updating,2-replicas,prefetching task=old,starting task2=held,standby task3=old,slot2 | task SHUTDOWN
        web=updating,2-replicas,prefetching task=old,starting task2 task3=old,slot2              | task SHUTDOWN

        # The update leaves a slot to a move that is under way there, which still awaits its confirmation.
        web=updating,start-first task=old task2=moved,replaces-task | nothing
    """
    check(table, Situation.task_writes)


def test_start_first_falls_back_to_stop_first_for_lack_of_resources():
    table = """
        # The old task stops first if the new one needs the resources of that very task.
        web=updating,start-first task=old task2=needs-room-of-task  | task SHUTDOWN
        web=updating,start-first task=old task2=needs-room-of-other | nothing

        # The old task stays while a stopping task, or the update of another slot, may still free resources.
        web=updating,start-first task=old task2=needs-room-of-task task3=old,told-to-stop                   | nothing
        web=updating,start-first,2-replicas task=old task2=needs-room-of-task task3=slot2,starting          | nothing
        web=updating,start-first,2-replicas,parallelism-2 task=old task2=needs-room-of-task task3=slot2,starting
            | nothing
        web=updating,start-first,2-replicas,parallelism-2 task=old task2=needs-room-of-task task3=slot2,old | create new
    """
    check(table, Situation.task_writes)


def test_a_failure_decides_which_task_keeps_the_slot():
    table = """
        # If failures are tolerated, a retry takes over once the monitor time since the failed task's start is over.
        web=updating,start-first,continues-on-failure task=old task2=failed,told-to-stop task3=starting | task SHUTDOWN
        web=updating,start-first,continues-on-failure task=old task2=failed,told-to-stop,running-since-1s-ago
            task3=starting
            | nothing

        # After a rejected task, the retry takes over only once it has its image.
        web=updating,start-first,continues-on-failure task=old task2=rejected,told-to-stop task3=starting
            | task SHUTDOWN
        web=updating,start-first,continues-on-failure task=old task2=rejected,told-to-stop task3=preparing | nothing

        # The old task stays if the failed slot has no retry with a node, or its new task missed the deadline.
        web=updating,continues-on-failure task=old task2=failed,told-to-stop                          | nothing
        web=updating,continues-on-failure task=old task2=failed,told-to-stop task3=needs-room-of-task | nothing
        web=updating,continues-on-failure,deadline-10s task=old task2=starting                        | nothing

        # A failed update withdraws a new task that finds no node, but not one that is already starting.
        web=update-failed task=old task2=unschedulable | task2 SHUTDOWN
        web=update-failed task=old task2=starting      | nothing

        # A failed update does not withdraw an old task, or the only task of a slot.
        web=update-failed task=old,unschedulable task2 | nothing
        web=update-failed task=unschedulable           | nothing
    """
    check(table, Situation.task_writes)
