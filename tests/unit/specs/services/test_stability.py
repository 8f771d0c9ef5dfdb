"""When a wait ends, as tables of situations."""

from flota.specs.rollout import slots, status
from flota.specs.services.convergence import Convergence
from flota.specs.services.stability import Stability, Stuck
from tests.unit.manager.orchestrator.situations import Situation, check


def convergence_of(case: Situation, goal: slots.Goal = slots.Goal.STABLE) -> Convergence:
    stored = status.evaluate(case.web, case.tasks, case.nodes, None, case.world.now).rollout
    return Convergence(
        case.web, goal=goal, tasks={task.id: task for task in case.tasks}, nodes=case.nodes, stored=stored
    )


def end_of_wait(case: Situation) -> str:
    """Wait with a timeout of 10 seconds, while nothing changes."""
    wait, now = Stability({"web": convergence_of(case)}, 0.0, 10.0), 0.0
    try:
        while not wait.check(now):
            if (pause := wait.next_check(now)) is None or now > 60:
                return "never"
            now += pause
    except Stuck as stuck:
        return f"{now:g} s: {stuck}"
    return f"{now:g} s"


def test_a_wait_times_out_unless_work_is_under_way():
    table = """
        task=proven                          | 0 s
        task=unschedulable                   | 10 s: * web.1 is pending: full*
        task=pending,status.message:'queued' | 10 s: * web.1 is pending: queued
        task=failed,unwanted task2=starting  | 10 s: * web.1 is starting: 1 failed: *
        task=starting web=checked            | 50 s: *
        task=preparing                       | never
        web=job                              | never
        web=release                          | never
        web=updating                         | 15 s: * waits for the monitor time *
        web=paused                           | 0 s: * paused:
        web=rolled-back                      | 0 s: * rolled back: crash
        task=held,looping                    | 0 s: * failed 3 times
    """
    check(table, end_of_wait)


def test_one_task_starts_a_job_but_all_have_to_complete():
    table = """
        web=two                                         | [2, 2]
        web=job,spec.replicated_job.total_completions:2 | [1, 2]
    """
    check(
        table,
        lambda case: [
            convergence_of(case, goal).progress().wanted for goal in (slots.Goal.STARTED, slots.Goal.COMPLETED)
        ],
    )
