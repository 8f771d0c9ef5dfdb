"""Whether a service's slots meet a dependency, and whether a job has failed for good."""

from flota.specs.rollout import slots
from tests.unit.manager.orchestrator.situations import Situation, check


def dependency(case: Situation) -> str:
    """Say whether `web` meets the condition `service_started` of a service that depends on it."""
    survey = slots.survey(case.web, case.tasks, case.nodes)
    return "met" if slots.is_met(case.web, survey, slots.Goal.STARTED) else "not met"


def test_a_dependency_is_met_without_the_slots_that_have_no_node():
    table = """
        # A service has started when each slot runs an up-to-date task that is to stay, healthy or not.
        task=unready                        | met
        task=old                            | not met
        task=told-to-stop                   | not met
        web=2-replicas task2=slot2,starting | not met

        # A service with zero replicas has started, but a global service or a job needs at least one task.
        web=0-replicas task=none | met
        web=global n1=drained    | not met
        web=job task=none        | not met

        # A slot without a reachable node is left out, as long as another slot has started.
        web=2-replicas task2=slot2,unschedulable | met
        web=2-replicas task2=slot2,on-n2 n2=down | met
        task=unschedulable                       | not met
        n1=down                                  | not met

        # A slot without a node is not left out while its old task still runs.
        web=2-replicas task2=slot2,unschedulable task3=slot2,old | not met

        # Dependents wait for an update to end, unless some slots have no node and all others are proven.
        web=updating task=proven                                      | not met
        web=2-replicas,updating task2=slot2,unschedulable             | not met
        web=2-replicas,updating task2=slot2,unschedulable task=proven | met
    """
    check(table, dependency)


def test_a_job_has_failed_when_nothing_is_left_to_finish():
    table = """
        # A job has failed when a task has failed for good, and no other task still runs.
        web=job,no-restart task=failed,told-to-stop             | failed job
        web=job,no-restart task=failed,told-to-stop task2=slot2 | no failed job
        web=job,no-restart task=complete                        | no failed job

        # A scheduled job, or a service that is no job, never counts as a failed job.
        web=job,no-restart,scheduled task=failed,told-to-stop | no failed job
        web=no-restart task=failed,told-to-stop               | no failed job
    """
    check(
        table, lambda case: "failed job" if slots.is_failed_job(case.web, case.tasks, case.nodes) else "no failed job"
    )
