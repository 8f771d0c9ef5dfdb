"""Only what a user has declared, or what is certain, fails an update or holds it up."""

from tests.unit.manager.orchestrator.situations import Situation, check


def test_only_closed_served_ports_fail_at_the_deadline():
    table = """
        web=updating task=waits-for-ports,ports-closed                | update in progress
        web=updating,deadline-10s task=waits-for-ports,ports-closed | * did not start within 10s*
        web=updating,deadline-10s task=waits-for-ports        | update in progress
    """
    check(table, Situation.update_result)


def test_the_timeout_that_a_worker_of_0_5_0_reports_counts_as_a_wait_for_ports():
    waiting = "starting,has-process,listen-timed-out"
    table = f"web=updating,3-replicas task=old,starting task2=slot2,{waiting} task3=slot3,old | create new"
    check(table, Situation.task_writes)


def test_the_old_tasks_grace_period_does_not_count_against_the_deadline():
    table = """
        web=updating,deadline-10s task=old,told-to-stop,grace-period-30s,unchanged-since-90s-ago
            task2=held,replaces-task,unchanged-since-90s-ago | update in progress
        web=updating,deadline-10s task=old,told-to-stop,unchanged-since-90s-ago
            task2=held,replaces-task,unchanged-since-90s-ago | * did not start *
    """
    check(table, Situation.update_result)


def test_a_late_crash_counts_unless_the_old_version_crashed_too():
    table = """
        web=updating task=old,stopped task2=failed,told-to-stop task3         | * failed: *
        web=updating,previously-old task=old,failed,told-to-stop task2=failed,told-to-stop task3 | update completed
        web=updating,previously-old task=old,failed,told-to-stop,exit-code-137 task2=failed,told-to-stop task3
            | * failed: *
        web=updating,previously-old task=old,failed,told-to-stop,ended-91s-ago task2=failed,told-to-stop task3
            | * failed: *
        web=updating,previously-old task=old,failed,told-to-stop,ended-90s-ago task2=failed,told-to-stop task3
            | * completed
        web=updating,previously-old task=old,failed,told-to-stop,ended-now task2=failed,told-to-stop task3
            | * completed
        web=updating,previously-old task=old,failed,told-to-stop,ended-in-1s task2=failed,told-to-stop task3
            | * failed: *
        web=updating,previously-old task=old,failed,told-to-stop,one-off task2=failed,told-to-stop task3 | * failed: *
    """
    check(table, Situation.update_result)


def test_a_fix_reaches_the_slots_that_are_down():
    crashed = "old,failed,told-to-stop,reported-300s-ago"
    table = f"""
        web=updating,2-replicas task=old,waits-for-ports task2=slot2,waits-for-ports                      | create new
        web=updating,2-replicas task=old task2=slot2,waits-for-ports                              |
        web=updating,2-replicas task=old,waits-for-ports,listens-on-80,routed_ports:80 task2=slot2,waits-for-ports |
        web=updating,2-replicas task=old,starting task2=slot2,starting,has-process                | create new
        web=updating,2-replicas task=old,starting task2=slot2,starting,has-process,just-started          |
        web=updating,2-replicas task={crashed} task2=slot2,starting,has-process,just-started task3=old,starting
            | create new
        web=updating,3-replicas task=old,starting task2=slot2,starting,has-process task3=slot3,old |
        web=updating,2-replicas task=old,failed,told-to-stop task2=slot2,waits-for-ports task3=old,waits-for-ports |
        web=updating,2-replicas,parallelism-1,update-delay-70s task=old,waits-for-ports task2=slot2,waits-for-ports |
        web=updating,2-replicas task=old,starting task2=slot2,waits-for-ports,just-started | create new
        web=updating,2-replicas task=old,starting task2=slot2,starting                         |
        web=updating,2-replicas task=old,failed,told-to-stop task2=slot2,waits-for-ports
            task3=old,waits-for-ports,crash-looping |
        web=updating,2-replicas task=old,exited-after-1s,told-to-stop task2=slot2,waits-for-ports
            task3=old,waits-for-ports,crash-looping | create new
        web=updating,2-replicas task=old,failed,told-to-stop,unchanged-since-90s-ago task2=slot2,waits-for-ports
            task3=old,waits-for-ports | create new
    """
    check(table, Situation.task_writes)
