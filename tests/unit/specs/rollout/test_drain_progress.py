"""Why `task` is still on the node `n1` during a drain of that node."""

from flota.specs.rollout.drains import drain_of
from tests.unit.manager.orchestrator.situations import Situation, check


def drain(case: Situation) -> str:
    result = drain_of(case.n1, case.tasks)
    notes = [f"{failed.id} is in a crash loop" for _, failed in result.crash_loops] + [
        f"skips {task.id}" for task in result.skipped
    ]
    return "; ".join([*(why for _, why in result.left), *notes])


def test_a_drain_says_why_a_task_is_left():
    table = """
        # A drain waits for the tasks on its node until they have stopped.
        task              | it waits for its turn
        task=told-to-stop | it is stopping
        task=stopped      | nothing
        task=on-n2        | nothing

        # A drain does not wait for a node that is down.
        n1=down | skips task

        # What blocks the stop of one replica is given as the reason for the others too.
        task2=on-n2,slot2,stop-waits-for-db task3=on-n2 | it waits for db

        # A task that has a replacement reports the state of that replacement.
        task2=prepared-move,on-n2        | its replacement task is ready
        task2=prepared-move,on-n2,failed | its replacement task failed: no reason given

        # A crash loop is reported only if a failed replacement is stored, and the task still waits for one.
        task2=prepared-move,on-n2,failed,crash-looping
            | its replacement task failed: no reason given; task2 is in a crash loop
        task2=prepared-move,on-n2,crash-looping                          | its replacement task is ready
        task2=prepared-move,on-n2,failed,crash-looping task=told-to-stop | it is stopping
    """
    check(table, drain)


def test_a_failed_move_holds_up_the_drain():
    table = """
        # A task stays while another replica restarts after a failed move, but not while one merely waits to start.
        task2=on-n2,slot2,retries-move,held       | it waits for task web.2, which has moved, * (*)
        task2=on-n2,slot2,retries-move,held,moved | it waits for task web.2, * (*)
        task2=on-n2,slot2,held                    | it waits for its turn

        # The failed move is reported as a crash loop if it keeps failing, or its slot has been given up.
        task2=on-n2,slot2,retries-move,held,crash-looping  | it waits for task web.2, * (*); task2 is in a crash loop
        task2=on-n2,slot2,retries-move,failed,told-to-stop | it waits for task web.2, * (*); task2 is in a crash loop

        # A failed move does not hold up a task that is already stopping, or has its own replacement.
        task2=on-n2,slot2,retries-move,held task=told-to-stop         | it is stopping
        task2=on-n2,slot2,retries-move,held task3=on-n2,replaces-task | its replacement task is running

        # The failed move is not the reason while a third replica is in the middle of its own move.
        task2=on-n2,slot2,retries-move,held task3=on-n2,slot3,moved,held | it waits for its turn
        task2=on-n2,slot2,retries-move,held task3=on-n2,slot3,moved      | it waits for task web.2, * (*)
        task2=on-n2,slot2,retries-move,held task3=on-n2,slot3,held       | it waits for task web.2, * (*)

        # A retry holds up nothing if its crash has yet to be handled, it is being stopped, or another task has taken
        # its slot.
        task2=on-n2,slot2,retries-move,failed                                | it waits for its turn
        task2=on-n2,slot2,retries-move,told-to-stop                          | it waits for its turn
        task2=on-n2,slot2,retries-move,failed,told-to-stop task3=on-n2,slot2 | it waits for its turn
    """
    check(table, drain)
