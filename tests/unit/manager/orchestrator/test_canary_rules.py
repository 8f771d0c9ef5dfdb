"""When canaries start, pass, fail and stop, as tables of situations.

Where the result is the update message, `nothing` means that the update goes on or stays paused without a new one.
"""

from flota.manager.operations.updates import gate_status
from flota.specs.task_states import CANARY_SLOTS
from tests.unit.manager.orchestrator.situations import Situation, check


def test_a_step_waits_for_its_canaries():
    table = """
        # A step begins by starting its canaries. The message numbers the step if there are several.
        web=canary-stage,updating task=old                 | the canary: its tasks start
        web=canary-stage,has-second-step,updating task=old | step 1 of 2 of the canary: its tasks start

        # A canary gets requests once it runs and is no longer on trial.
        web=canary-stage,updating task=old task2=canary          | the canary gets 10 % of the requests for 1m0s
        web=canary-stage,updating task=old task2=canary,on-trial | the canary: its tasks start

        # A canary that is outdated, or on a drained node, does not count as started.
        web=canary-stage,updating task=old task2=canary,old              | the canary: its tasks start
        web=canary-stage,updating task=old task2=canary,on-n2 n2=drained | the canary: its tasks start

        # A step for 100% of two replicas waits for a second canary. No deadline runs before that one is created.
        web=canary-stage,updating,2-replicas,at-100-percent-step task=old task2=canary              | *: its tasks start
        web=canary-stage,updating,2-replicas,at-100-percent-step,deadline-10s task=old task2=canary | *: its tasks start

        # A step that counts requests does not start over when a canary or a dependency is missing.
        web=canary-stage,updating,2-replicas,at-100-percent-step,counting-since-100s-ago task=old task2=canary
            | * gets 100 % *
        web=canary-stage,counting-since-100s-ago,updating,needs-db-started db task=old task2=canary | the canary gets *
        web=canary-stage,counting-since-100s-ago,updating task=old task2=canary,starting            | nothing

        # A canary that is not ready by the deadline fails the update, unless the user has paused the update.
        web=canary-stage,updating,deadline-10s task=old task2=canary,unschedulable   | * was not ready within 10s: full*
        web=canary-stage,updating,deadline-10s task=old task2=canary,on-trial,asked-to-confirm
            | * its node has not confirmed that it runs
        web=canary-stage,update-paused,deadline-10s task=old task2=canary,unschedulable | nothing

        # The deadline counts from the last progress of a slow download.
        web=canary-stage,updating,deadline-10s task=old task2=canary,preparing,downloaded-5s-ago  | * its tasks start
        web=canary-stage,updating,deadline-10s task=old task2=canary,preparing,downloaded-20s-ago | * was not ready *

        # On a disconnected node, the deadline counts from the disconnect, unless the canary was still on trial.
        # The monitor time of 5s is added to the deadline.
        web=canary-stage,updating,deadline-10s task=old task2=canary n1=unknown | * was not ready within 10s*
        web=canary-stage,updating,deadline-10s task=old task2=canary n1=unknown,since-10s-ago
            | the canary: its tasks start
        web=canary-stage,updating,deadline-10s task=old task2=canary,on-trial n1=unknown,since-10s-ago
            | * was not ready *

        # The deadline never counts from before the canary's creation.
        web=canary-stage,updating,deadline-10s task=old task2=canary,just-started n1=unknown
            | the canary: its tasks start
    """
    check(table, Situation.update_message)


def test_a_canary_that_exits_may_fail_the_update():
    table = """
        # A crash fails the update only if the task is a canary of the current attempt.
        web=canary-stage,updating task=old task2=canary,failed                  | * task web.canary-1 failed: *
        web=canary-stage,updating task=old task2=canary,failed,of-other-attempt | the canary: its tasks start
        web=canary-stage,updating task=old,failed,told-to-stop task2=old        | the canary: its tasks start

        # An exit with status 0 fails the update only within the monitor time, which is at least 5s for a canary.
        # A `complete` task ran for 50s.
        web=canary-stage,updating task=old task2=canary,complete                   | the canary: its tasks start
        web=canary-stage,updating,monitor-60s task=old task2=canary,complete       | * exited with status 0
        web=canary-stage,updating,monitor-0s task=old task2=canary,exited-after-1s | * exited with status 0

        # A crash is excused if the canary ran at least half as long as a crashed task of the previous version.
        # The old task ran for 50s, and the canary for 50s or 25s.
        web=canary-stage,updating,previously-old task=old,failed,told-to-stop task2=old task3=canary,failed
            | the canary: its tasks start
        web=canary-stage,updating,previously-old task=old,failed,told-to-stop task2=old task3=canary,failed,ran-for-25s
            | the canary: its tasks start
    """
    check(table, Situation.update_message)


def test_a_step_ends_with_a_verdict():
    table = """
        # A step is judged once its 60s are over and the node has confirmed that the canary still runs.
        web=canary-stage,updating,counting-since-1s-ago task=old task2=canary,confirmed | the canary gets *
        web=canary-stage,counting-since-100s-ago,updating task=old task2=canary         | the canary gets *
        web=canary-stage,counting-since-100s-ago,updating task=old task2=canary,confirmed
            | * too few requests to judge the canary: 0 of 100

        # The update fails if that confirmation does not come by the deadline.
        web=canary-stage,counting-since-100s-ago,updating,deadline-10s task=old task2=canary
            | * was not confirmed as running *

        # A step without a duration, or of a paused update, does not end by itself.
        web=manual-canary,counting-since-100s-ago,updating task=old task2=canary,confirmed
            | * until: flota service promote web
        web=canary-stage,counting-since-100s-ago,update-paused task=old task2=canary,confirmed | nothing

        # A step without requests does not fail if the service asks for no minimum.
        web=canary-stage,counting-since-100s-ago,updating,min-requests-0 task=old task2=canary,confirmed
            | the canary gets *

        # Many errors fail the canary at once, unless they were counted before the current step.
        web=canary-stage,counting-since-100s-ago,updating,9-canary-requests,9-canary-errors task=old
            | * the canary is worse: *
        web=canary-stage,updating,9-canary-requests,9-canary-errors task=old               | the canary: its tasks start

        # At the end of a step, a few errors fail the canary, even with too few requests.
        web=canary-stage,counting-since-100s-ago,updating,4-canary-requests,4-canary-errors
            task=old task2=canary,confirmed
            | * is worse: *
    """
    check(table, Situation.update_message)


def test_a_canary_has_passed_after_its_last_step():
    table = """
        # A service has passed if its gate is open, or if it waits for its stack with no canary step left.
        web                                 | has passed
        web=release-stage                   | has not passed
        web=at-release-barrier              | has passed
        web=canary-stage,at-release-barrier | has not passed
    """
    check(table, lambda case: "has passed" if gate_status.has_passed_canary(case.web) else "has not passed")


def test_a_canary_runs_only_during_its_attempt():
    table = """
        # A canary is created only if an old replica is wanted for comparison, even one that is created with it.
        web=canary-stage,updating task=old          | create new
        web=canary-stage,updating                   | nothing
        web=canary-stage,updating task2=old,stopped | nothing
        web=canary-stage,updating task=old,stopped  | create old, create new

        # A step with enough canaries creates none. It replaces one that is stopping or outdated.
        web=canary-stage,updating task=old task2=canary              | nothing
        web=canary-stage,updating task=old task2=canary task3=canary | nothing
        web=canary-stage,updating task=old task2=canary,told-to-stop | create new
        web=canary-stage,updating task=old task2=canary,old          | create new, task2 SHUTDOWN

        # A failed update creates no canary. It stops those that it has, and keeps them for their logs.
        web=canary-stage,update-failed task=old              | nothing
        web=canary-stage,update-failed task=old task2=canary | task2 SHUTDOWN

        # A canary is removed if it is of another attempt, the gate is open, or no old replica is left.
        web=canary-stage,updating task=old task2=canary,of-other-attempt | create new, task2 REMOVE
        web=gate-open task2=canary                                       | task2 REMOVE
        web=canary-stage,updating task2=canary,old                       | task2 REMOVE
    """
    check(table, Situation.task_writes)


def test_a_canary_says_why_it_stops():
    table = """
        # The reason tells the end of the update from a canary that is of no use to it.
        web=canary-stage,update-failed task=old task2=canary | task2 SHUTDOWN (its update has ended)
        web=canary-stage,update-paused task=old task2=canary,old task3=canary
            | web changes its gate, task2 SHUTDOWN (it cannot go on as a canary)
    """
    check(table, Situation.writes)


def test_a_new_canary_takes_an_unused_slot():
    table = """
        # A new canary takes the lowest number that no other canary has, not even a stopped one.
        web=canary-stage,update-paused task=old                      | canary-1
        web=canary-stage,update-paused task=old task2=canary,stopped | canary-2
    """
    check(table, lambda case: f"canary-{case.tables.decide().groups[0].create[0].slot - CANARY_SLOTS}")


def test_a_step_that_fails_starts_no_more_canaries():
    case = Situation(
        "web=canary-stage,counting-since-100s-ago,updating,deadline-10s,2-replicas task=old "
        "task2=old,slot2 task3=canary,starting"
    )
    case.web.spec.canary.steps[0].percent = 100
    assert case.task_writes() == "task3 SHUTDOWN"
