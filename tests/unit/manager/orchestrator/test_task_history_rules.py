"""Which tasks the reaper keeps even with a history limit of 0, as a table of situations."""

from flota.manager.orchestrator import reaper
from tests.unit.manager.orchestrator.situations import check


def test_history_that_a_decision_needs_is_kept():
    table = """
        # The newest task of a slot is kept, unless it is a one-off task.
        task=stopped task2=stopped | delete task
        task=one-off,stopped       | delete task

        # A task that resumed after its node returned is kept, because it ranks as the newest.
        task=stopped,resumed-10s-ago task2 | nothing

        # A failed task is kept until the orchestrator has handled it and told it to stop.
        task=failed task2 | nothing

        # A task that was told to stop is kept while it may still run: it has a node, or holds a lease.
        task=told-to-stop task2                     | nothing
        task=told-to-stop,pending task2             | delete task
        task=told-to-stop task2 n1=none             | delete task
        task=told-to-stop,holds-lease task2 n1=none | nothing

        # A job keeps its completed tasks, because it counts them. Other ended tasks are deleted.
        task=told-to-stop,complete task2 web=job | nothing
        task=told-to-stop,failed task2 web=job   | delete task
        task=told-to-stop,complete task2         | delete task
        task=told-to-stop,exited-after-1s task2  | delete task

        # The tasks of a scheduled job are kept, because they are removed with their run.
        task=stopped task2 web=scheduled | nothing

        # A failed task is kept while an update is judged by it, or names it as the cause of its failure.
        task=told-to-stop,failed task2 web=updating           | nothing
        task=told-to-stop,failed task2 web=update-completed   | delete task
        task=told-to-stop,failed task2 web=update-blames-task | nothing

        # A moved task that failed in less than 10s is kept, so that the rebalancer avoids its node.
        # By default, a task has run for 50s when it ends.
        task=told-to-stop,failed,moved,ran-for-1s task2  | nothing
        task=told-to-stop,failed,moved,ran-for-10s task2 | delete task
        task=told-to-stop,failed,moved task2             | delete task

        # Such a failed move, reported 50s ago, is deleted once the slot has a task that was created 300s after it.
        task=told-to-stop,failed,ran-for-1s,moved task2=just-started    | nothing
        task=told-to-stop,failed,ran-for-1s,moved task2=created-in-250s | delete task
    """
    check(table, lambda case: ", ".join(f"delete {task.id}" for task in reaper.surplus(case.tasks, 0, case.tables)))
