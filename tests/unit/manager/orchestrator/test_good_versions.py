"""Only what a user has declared, or what is certain, fails an update or holds it up."""

from tests.unit.manager.orchestrator.situations import Situation, check


def test_only_closed_served_ports_fail_at_the_deadline():
    table = """
        web=updating task=waiting,closed                | update in progress
        web=updating,short-deadline task=waiting,closed | * did not start within 10s*
        web=updating,short-deadline task=waiting        | update in progress
    """
    check(table, Situation.update_result)


def test_the_timeout_that_a_worker_of_0_5_0_reports_counts_as_a_wait_for_ports():
    waiting = "starting,pid,status.container.listen_timed_out:true"
    table = f"web=updating,three task=old,starting task2=slot2,{waiting} task3=slot:3,old | create new"
    check(table, Situation.task_writes)


def test_the_old_tasks_grace_period_does_not_count_against_the_deadline():
    table = """
        web=updating,short-deadline task=old,unwanted,grace,stale task2=held,replacing,stale | update in progress
        web=updating,short-deadline task=old,unwanted,stale task2=held,replacing,stale | * did not start *
    """
    check(table, Situation.update_result)


def test_a_late_crash_counts_unless_the_old_version_crashed_too():
    table = """
        web=updating task=old,stopped task2=failed,unwanted task3         | * failed: *
        web=updating,from-old task=old,failed,unwanted task2=failed,unwanted task3 | update completed
        web=updating,from-old task=old,failed,unwanted,status.container.exit_code:137 task2=failed,unwanted task3
            | * failed: *
        web=updating,from-old task=old,failed,unwanted,status.timestamp.seconds:909 task2=failed,unwanted task3
            | * failed: *
        web=updating,from-old task=old,failed,unwanted,status.timestamp.seconds:910 task2=failed,unwanted task3
            | * completed
        web=updating,from-old task=old,failed,unwanted,status.timestamp.seconds:1000 task2=failed,unwanted task3
            | * completed
        web=updating,from-old task=old,failed,unwanted,status.timestamp.seconds:1001 task2=failed,unwanted task3
            | * failed: *
        web=updating,from-old task=old,failed,unwanted,one-off task2=failed,unwanted task3 | * failed: *
    """
    check(table, Situation.update_result)


def test_a_fix_reaches_the_slots_that_are_down():
    crashed = "old,failed,unwanted,status.applied_at.seconds:700"
    table = f"""
        web=updating,two task=old,waiting task2=slot2,waiting                      | create new
        web=updating,two task=old task2=slot2,waiting                              |
        web=updating,two task=old,waiting,http,routed_ports:80 task2=slot2,waiting |
        web=updating,two task=old,starting task2=slot2,starting,pid                | create new
        web=updating,two task=old,starting task2=slot2,starting,pid,young          |
        web=updating,two task={crashed} task2=slot2,starting,pid,young task3=old,starting | create new
        web=updating,three task=old,starting task2=slot2,starting,pid task3=slot:3,old |
        web=updating,two task=old,failed,unwanted task2=slot2,waiting task3=old,waiting |
        web=updating,two,serial,spec.update.delay.seconds:70 task=old,waiting task2=slot2,waiting |
        web=updating,two task=old,starting task2=slot2,waiting,young                    | create new
        web=updating,two task=old,starting task2=slot2,starting                         |
        web=updating,two task=old,failed,unwanted task2=slot2,waiting task3=old,waiting,looping |
        web=updating,two task=old,exited-early,unwanted task2=slot2,waiting task3=old,waiting,looping | create new
        web=updating,two task=old,failed,unwanted,stale task2=slot2,waiting task3=old,waiting | create new
    """
    check(table, Situation.task_writes)
