"""Only what a user has declared, or what is certain, fails an update or holds it up."""

from tests.unit.manager.orchestrator.situations import Situation, check


def test_only_closed_served_ports_fail_at_the_deadline():
    table = """
        # A task that keeps its served ports closed fails the update at the deadline. A wait for guessed ports never
        # does.
        web=updating,deadline-10s task=waits-for-ports,ports-closed
            | * did not start within 10s* (* --wait-for-ports none web)
        web=updating task=waits-for-ports,ports-closed              | update in progress
        web=updating,deadline-10s task=waits-for-ports              | update in progress
    """
    check(table, Situation.update_result)


def test_the_old_tasks_grace_period_does_not_count_against_the_deadline():
    table = """
        # While the old task stops, the deadline is extended by its explicit grace period plus 60s.
        web=updating,deadline-10s task=old,told-to-stop,grace-period-30s,unchanged-since-90s-ago
            task2=held,replaces-task,unchanged-since-90s-ago | update in progress
        web=updating,deadline-10s task=old,told-to-stop,unchanged-since-90s-ago
            task2=held,replaces-task,unchanged-since-90s-ago | * did not start *
    """
    check(table, Situation.update_result)


def test_a_late_crash_counts_unless_the_old_version_crashed_too():
    table = """
        # The crash of the new task2 after 50s fails the update, unless the previous version has crashed in the same
        # way.
        web=updating task=old,stopped task2=failed,told-to-stop task3                            | * failed: *
        web=updating,previously-old task=old,failed,told-to-stop task2=failed,told-to-stop task3 | update completed

        # An old task is no excuse if it was killed (exit code 137), or was no replica.
        web=updating,previously-old task=old,failed,told-to-stop,exit-code-137 task2=failed,told-to-stop task3
            | * failed: *
        web=updating,previously-old task=old,failed,told-to-stop,one-off task2=failed,told-to-stop task3 | * failed: *

        # An old task's crash is an excuse only after a run of at least 10s.
        web=updating,previously-old task=old,failed,told-to-stop,ran-for-9s task2=failed,told-to-stop task3
            | * failed: *
        web=updating,previously-old task=old,failed,told-to-stop,ran-for-10s task2=failed,told-to-stop task3
            | * completed

        # The new task2, which ran for 50s, is excused only if that is at least half of the old task's run.
        web=updating,previously-old task=old,failed,told-to-stop,ran-for-100s task2=failed,told-to-stop task3
            | * completed
        web=updating,previously-old task=old,failed,told-to-stop,ran-for-101s task2=failed,told-to-stop task3
            | * failed: *
    """
    check(table, Situation.update_result)


def test_a_fix_reaches_the_slots_that_are_down():
    table = """
        # While the new task2 waits for ports, it may need a peer. The update then goes on to a slot that answers no
        # client.
        web=updating,2-replicas task=old,waits-for-ports task2=slot2,waits-for-ports       | create new
        web=updating,2-replicas task=old,starting task2=slot2,waits-for-ports,just-started | create new
        web=updating,2-replicas task=old task2=slot2,waits-for-ports                       | nothing
        web=updating,2-replicas task=old,waits-for-ports,listens-on-80,routed-to-80 task2=slot2,waits-for-ports
            | nothing

        # The next slot still waits for the update delay, from the launch of task2 50s ago.
        web=updating,2-replicas,parallelism-1,update-delay-70s task=old,waits-for-ports task2=slot2,waits-for-ports
            | nothing

        # A task2 that waits for its health check may need a peer only if its process runs, and no replica is ready.
        web=updating,2-replicas task=old,starting task2=slot2,starting,has-process                 | create new
        web=updating,2-replicas task=old,starting task2=slot2,starting                             | nothing
        web=updating,3-replicas task=old,starting task2=slot2,starting,has-process task3=slot3,old | nothing

        # A slot that may only be slow is spared until task2 has lasted the monitor time of 5s. One that has crashed is
        # not.
        web=updating,2-replicas task=old,starting task2=slot2,starting,has-process,just-started | nothing
        web=updating,2-replicas task=old,failed,told-to-stop,reported-300s-ago
            task2=slot2,starting,has-process,just-started task3=old,starting | create new

        # A slot that fails during the update (normally 50s ago) has 60s to recover with its own version.
        web=updating,2-replicas task=old,failed,told-to-stop task2=slot2,waits-for-ports task3=old,waits-for-ports
            | nothing
        web=updating,2-replicas task=old,failed,told-to-stop,unchanged-since-90s-ago task2=slot2,waits-for-ports
            task3=old,waits-for-ports | create new

        # A slot in a crash loop gets no time to recover, unless its last run was long enough to have ended by design.
        web=updating,2-replicas task=old,exited-after-1s,told-to-stop task2=slot2,waits-for-ports
            task3=old,waits-for-ports,crash-looping | create new
        web=updating,2-replicas task=old,failed,told-to-stop task2=slot2,waits-for-ports
            task3=old,waits-for-ports,crash-looping | nothing
    """
    check(table, Situation.task_writes)
