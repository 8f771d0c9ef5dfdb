"""Which tasks a job or a scheduled run creates and stops, as tables of situations."""

import pytest

from flota.manager.orchestrator.modes import runs
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.tables import SHUTDOWN


def test_a_job_runs_until_it_is_complete():
    table = """
        # A slot gets a task unless it has completed or already has a running one.
        web=job task=complete                  | nothing
        web=job task=stopped                   | create new
        web=job task=failed,told-to-stop task2 | nothing

        # If a replaced task completes after all, its replacement stops. A further completion needs another slot.
        web=job task=complete,told-to-stop task2               | task2 SHUTDOWN
        web=job,2-completions task=complete,told-to-stop task2 | task2 SHUTDOWN, create new

        # A failed task that may not restart leaves its slot empty, and does not hold up the other slots.
        web=job,no-restart task=failed,told-to-stop                                | nothing
        web=job,no-restart,3-completions,max-concurrent-1 task=failed,told-to-stop | create new

        # A job runs all its completions at once, unless it limits the concurrent tasks.
        web=job,3-completions task2=slot2                  | create new
        web=job,3-completions,max-concurrent-1 task2=slot2 | nothing

        # A task of an earlier run is removed. The new run starts in the same decision only if that task has ended.
        web=job task=of-earlier-run          | task REMOVE
        web=job task=of-earlier-run,complete | task REMOVE, create new

        # A scheduled job keeps the stopped task of a run that is in its history.
        web=job,run-active,earlier-run-in-history task=stopped,of-earlier-run | create new

        # Once a scheduled run has begun, a restart does not wait for a stopping task in another slot.
        web=job,run-active task=failed task2=slot2,removed | create new, task SHUTDOWN

        # A drain lets a job's task finish once it is starting.
        web=job task=starting n1=drained | nothing
    """
    check(table, Situation.task_writes)


def test_a_global_job_runs_once_on_each_node():
    table = """
        # A node gets a new task until one has completed there.
        web=global-job task=failed                | create new, task SHUTDOWN
        web=global-job task=stopped               | create new
        web=global-job task=complete              | nothing
        web=global-job task=complete,told-to-stop | nothing

        # A node that is paused, down or excluded by a constraint gets no task.
        web=global-job task=none n1=paused | nothing
        web=global-job task=none n1=down   | nothing
        web=global-job,needs-n2 task=none  | nothing

        # A drain stops a task that has not started, and leaves a completed one alone.
        web=global-job task=held n1=drained     | task SHUTDOWN
        web=global-job task=complete n1=drained | nothing

        # A node that has just returned gets no new task before it reports the one that is presumed lost.
        web=global-job task=presumed-lost n1=back-10s-ago | nothing

        # A task of an earlier run, or of a removed node, is removed.
        web=global-job task=of-earlier-run | task REMOVE
        web=global-job n1=none             | task REMOVE
    """
    check(table, Situation.task_writes)


def test_the_task_of_a_job_is_not_updated_in_place():
    table = """
        # A setting that replicas take over in place, such as autoscaling, is not written to a job's waiting task.
        web=job,scales-by-cpu task=in-restart-delay | nothing
    """
    check(table, Situation.writes)


def test_the_runs_of_a_scheduled_job_do_not_overlap():
    table = """
        # Between its runs, a scheduled job creates no task, and leaves one-off tasks alone.
        web=job,scheduled task=none    | nothing
        web=job,scheduled task=one-off | nothing

        # The task of a finished run is stopped. It is removed if the history does not have its run.
        web=job,run-finished              | task SHUTDOWN (its run is over)
        web=job,run-finished task=stopped | nothing
        web=job,scheduled                 | task REMOVE

        # A finished run also stops a task that is presumed lost, so that it cannot resume when its node returns.
        web=job,run-finished task=presumed-lost n1=down | task SHUTDOWN

        # An active run gets one task, whatever the number of replicas. A global service gets one on each node.
        web=job,run-active task=none n2     | create new COMPLETE
        web=job,run-active                  | nothing
        web=2-replicas,run-active task=none | create new COMPLETE
        web=global,run-active task=none n2  | create new COMPLETE, create new COMPLETE

        # A run starts only when the tasks of earlier runs have ended, even those in other slots.
        web=job,run-active task=removed,slot2,of-earlier-run        | nothing
        web=job,run-active task=removed,slot2,of-earlier-run,failed | create new COMPLETE
    """
    check(table, Situation.writes)


@pytest.mark.parametrize(
    ("limit", "removed"), [("unlimited-history", [0]), ("history-limit-0", [0, 1, 3]), ("history-limit-2", [0, 1])]
)
def test_the_newest_runs_and_the_last_failed_one_keep_their_tasks(limit, removed):
    """Runs 1 and 2 have failed, and runs 3 and 4 have succeeded. Run 0 is no longer in the history."""
    case = Situation(f"web=job task=none cluster={limit}")
    for number, state in enumerate(["STATE_FAILED", "STATE_TIMED_OUT", "STATE_SUCCEEDED", "STATE_SUCCEEDED"], 1):
        case.web.schedule_status.history.add(iteration=number, state=state, started_at={})
    case.web.schedule_status.history.add(state="STATE_SKIPPED")
    for number in range(5):
        case.tables.task(1, SHUTDOWN, SHUTDOWN).job_iteration.index = number
    assert sorted(group.update[0].job_iteration.index for group in runs.retire(case.web, case.world)) == removed


def spec_of_run(case: Situation) -> str:
    job = runs.as_job(case.web)
    task = job.spec.task
    version = f"image {task.container.image}, version {job.spec_version.index}"
    return f"{version}, restart limit {task.restart.max_attempts}, {task.container.env[0]}"


def test_a_run_keeps_its_spec_knows_its_name_and_has_limited_retries():
    table = """
        # A run uses the spec that it began with, gets its name in a variable, and restarts at most twice by default.
        web=job,run-active,max-1-restarts   | image new, version 2, restart limit 1, FLOTA_RUN=*
        web=job,run-active,run-began-as-old | image old, version 0, restart limit 2, FLOTA_RUN=*
    """
    check(table, spec_of_run)
